// Finds the address at which an owner takes jobs directly.
//
// A job that was sent cannot go elsewhere, so an owner that has been quiet is greeted first. The
// greeting lists its members: behind a tunnel, a member's address can lead to another cluster with
// the same names of nodes and topics.

import type { Endpoint } from "./endpoint.js";
import type { Exchange } from "./exchange.js";
import { NEXT_DIAL_MS, PROBE_INTERVAL_MS, ROUND_TRIPS, within } from "./probes.js";
import { listMembers, type Roster } from "./roster.js";

/** How long jobs wait for a greeting, from its start, before the preferred node takes them. */
const WAIT_MS = 100;

interface Contact {
  greetedMs: number;
  /** Undefined once it has ended. */
  greeting: Promise<void> | undefined;
  /** False if the greeting before has failed. */
  isWorthWaiting: boolean;
  endpoint: Endpoint | undefined;
}

export class Contacts {
  readonly #roster: Roster;
  readonly #byOwner = new Map<string, Contact>();

  constructor(roster: Roster) {
    this.#roster = roster;
  }

  /** Undefined stands for the preferred node. */
  async reach(owner: string): Promise<Endpoint | undefined> {
    const { preferred, suspects } = this.#roster;
    if (preferred.id === owner) return undefined;

    const contact = this.#contactOf(owner);
    if (contact.greeting && contact.isWorthWaiting) {
      const leftMs = contact.greetedMs + WAIT_MS + this.#travelMs - performance.now();
      if (leftMs > 0) await within(leftMs, contact.greeting);
    }

    const { endpoint } = contact;
    return endpoint && !suspects.causeOf(endpoint) ? endpoint : undefined;
  }

  get #travelMs(): number {
    return ROUND_TRIPS * this.#roster.preferred.roundTripMs;
  }

  #contactOf(owner: string): Contact {
    const nowMs = performance.now();
    const last = this.#byOwner.get(owner);
    if (last) {
      const quietMs = nowMs - (last.endpoint?.heardMs ?? last.greetedMs);
      if (last.greeting || quietMs < PROBE_INTERVAL_MS) return last;
    }

    const greeting = this.#greet(owner).then((endpoint) => {
      contact.endpoint = endpoint;
      contact.greeting = undefined;
    });
    const isWorthWaiting = !last || last.endpoint !== undefined;
    const contact: Contact = { greetedMs: nowMs, greeting, isWorthWaiting, endpoint: undefined };

    this.#byOwner.set(owner, contact);
    return contact;
  }

  async #greet(owner: string): Promise<Endpoint | undefined> {
    const endpoint = await this.#roster.addressOf(owner);
    if (!endpoint) return undefined;

    let exchange: Exchange | undefined;
    const listing = listMembers(endpoint, (open) => {
      exchange = open;
    }).catch(() => []);

    // Even after `unref`, a connection that is still being made would keep the process alive.
    const hasEnded = await within(NEXT_DIAL_MS + this.#travelMs, listing);
    if (!hasEnded && !exchange?.isSent) exchange?.abort("it does not answer");

    return this.#roster.knowsAny(await listing) ? endpoint : undefined;
  }
}
