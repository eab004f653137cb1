// The addresses of a cluster, and the one that calls prefer.
//
// A suspect is left only for a stand-in: a node that has just answered a probe. Calls then stay
// with that one until it is a suspect itself.

import { Endpoint, IDLE_MS, type OnOpen, type Request } from "./endpoint.js";
import { type NaradError, UnconfirmedError } from "./errors.js";
import { PROBE_AFTER_MS, PROBE_INTERVAL_MS, Probes, type Verdict } from "./probes.js";
import type { Settings } from "./settings.js";
import { Suspects } from "./suspects.js";

/** How often the members are listed while requests are made. A drain mostly takes longer. */
const MEMBERS_AGE_MS = 10_000;
/** The same without requests, or an idle program would miss that all its nodes are replaced. */
const IDLE_MEMBERS_MS = 20_000;
/** How often a learned address that has never answered is probed. Behind a proxy none will. */
const UNEXPECTED_INTERVAL_MS = 10_000;

interface Member {
  id: string;
  addr: string;
  http_addr: string;
  status: string;
  /** Tells it from another cluster's node of the same name; 0 until it has started. */
  incarnation: number;
}

/** A node answers this without asking any other. */
export const LIST_MEMBERS: Request = {
  method: "GET",
  path: "/v1/cluster/members?local=true",
  expects: "members",
};

/** The members as this node knows them. The request keeps no process alive. */
export async function listMembers(endpoint: Endpoint, onOpen?: OnOpen): Promise<Member[]> {
  const { lines } = await endpoint.send(LIST_MEMBERS, (open) => {
    open.unref();
    onOpen?.(open);
  });

  return (lines[0] as { members: Member[] }).members;
}

export class Roster {
  readonly suspects = new Suspects();
  preferred: Endpoint;
  /** Without a second node there are no probes and no suspects. */
  hasChoice: boolean;
  readonly #settings: Settings;
  readonly #given: Endpoint[];
  readonly #probes = new Probes((endpoint, verdict) => this.judge(endpoint, verdict));
  readonly #onStandIn: () => void;
  #endpoints: Endpoint[];
  #incarnations = new Set<number>();
  #listing: Promise<void> | undefined;
  #listedMs = -Infinity;
  #idleTimer: NodeJS.Timeout | undefined;
  /** When a call was last answered. The listings of an idle program do not count. */
  #answeredMs = -Infinity;
  #search: Promise<void> | undefined;
  #searchedMs = -Infinity;
  /** The next node that proves to be ready becomes the preferred one. */
  #isVacant = false;

  /** `onStandIn` is called whenever there are suspects and a node to take their calls. */
  constructor(settings: Settings, onStandIn: () => void) {
    this.#settings = settings;
    this.#onStandIn = onStandIn;
    this.#given = settings.addresses.map((address) => new Endpoint(address, settings, true));
    this.#endpoints = this.#given;
    this.preferred = this.#given[0] as Endpoint;
    this.hasChoice = this.#given.length > 1;
  }

  /**
   * What a call has to await before it uses `preferred`, if anything. A client without connections
   * probes first: a paused node's kernel would accept a job, which could then go nowhere else.
   */
  prepare(): Promise<void> | undefined {
    if (!this.hasChoice) return undefined;

    const activeMs = Math.max(Math.min(this.preferred.heardMs, this.#answeredMs), this.#searchedMs);
    if (performance.now() > activeMs + IDLE_MS) {
      this.#beginSearch([this.preferred, ...this.#after(this.preferred)]);
    }

    this.#probeSuspects();
    return this.#search;
  }

  /** Whether no node has proved to be ready, and the preferred one has not answered its probe. */
  get isPreferredSilent(): boolean {
    if (!this.#isVacant) return false;

    const cause = this.suspects.causeOf(this.preferred);
    return cause === undefined || cause === "silent";
  }

  /** Probes a node whose call is late or has failed. Many such calls share a probe. */
  doubt(endpoint: Endpoint): void {
    if (!this.hasChoice) return;

    if (this.suspects.causeOf(endpoint)) this.#probeSuspects();
    else this.#probes.begin(endpoint, PROBE_AFTER_MS / 2);
  }

  judge(endpoint: Endpoint, verdict: Verdict): void {
    if (verdict === "ready") {
      this.suspects.delete(endpoint);
      if (this.#isVacant) this.preferred = endpoint;
      this.#isVacant = false;
    } else if (this.hasChoice && this.#endpoints.includes(endpoint)) {
      this.suspects.add(endpoint, verdict, this.#endpoints);
    }
    if (this.#isVacant || this.suspects.isEmpty) return;

    if (this.suspects.causeOf(this.preferred)) this.#beginSearch(this.#after(this.preferred));
    else this.#onStandIn();
  }

  /** An address of this node that is in use and no suspect, and so needs no probe. */
  connected(id: string): Endpoint | undefined {
    const sinceMs = performance.now() - IDLE_MS;
    return this.#endpoints.find(
      (other) => other.id === id && other.heardMs > sinceMs && !this.suspects.causeOf(other),
    );
  }

  /** An address of one of these nodes, if it is no suspect and has just answered a probe. */
  async reach(ids: string[]): Promise<Endpoint | undefined> {
    for (const id of ids) {
      for (const endpoint of this.#endpoints) {
        // Only a probe tells which node a given URL leads to.
        const mayMatch = endpoint.id ? endpoint.id === id : !endpoint.hidesCondition;
        if (mayMatch && (await this.#isReady(endpoint)) && endpoint.id === id) return endpoint;
      }
    }
    return undefined;
  }

  /** An address of this node that is no suspect. A given one is the most likely to be in reach. */
  async addressOf(id: string): Promise<Endpoint | undefined> {
    await this.#listing;

    // Only a probe tells where an address leads that no member advertises.
    const unnamed = this.#given.filter((other) => !other.id && !other.hidesCondition);
    await Promise.all(unnamed.map((other) => this.#isReady(other)));

    return this.#endpoints.find((other) => other.id === id && !this.suspects.causeOf(other));
  }

  /** Whether a node that lists these members belongs to this cluster. */
  knowsAny(members: Member[]): boolean {
    return members.some(({ incarnation }) => incarnation && this.#incarnations.has(incarnation));
  }

  /** Where to retry a call that has failed at this address, unless at the preferred one. */
  async detour(failed: Endpoint): Promise<Endpoint | undefined> {
    const others = this.#after(failed);
    const cause = this.suspects.causeOf(failed);

    if (!cause) {
      for (const other of others) if (await this.#isReady(other)) return other;
    } else if (this.#isVacant && failed === this.preferred && !cause.startsWith("disk_")) {
      // All are suspects, but one with a full disk, for example, still serves workers.
      this.preferred = others.find((other) => other.isExpected) ?? failed;
    }
    return undefined;
  }

  /** Another address that is no suspect, even if its probe is late. */
  otherThan(endpoint: Endpoint): Endpoint | undefined {
    return this.#after(endpoint).find((other) => !this.suspects.causeOf(other));
  }

  /** Learns the other nodes from one that has answered, so that the program can outlive it. */
  learnFrom(endpoint: Endpoint): void {
    this.#answeredMs = endpoint.heardMs;
    if (!endpoint.address.isNode || endpoint.heardMs < this.#listedMs + MEMBERS_AGE_MS) return;

    this.#listedMs = performance.now();
    this.#listLater(endpoint, 0);
    this.#listing = listMembers(endpoint)
      .then((members) => this.#setMembers(members, endpoint))
      .catch(() => {
        // The known addresses stay.
      });
  }

  /** The timer keeps neither the process alive, nor a roster that is no longer used. */
  #listLater(source: Endpoint, failures: number): void {
    const roster = new WeakRef(this);
    const isFirstRound = failures > 0 && failures < this.#endpoints.length;
    const list = (): void => {
      const alive = roster.deref();
      if (alive) void alive.#listWhileIdle(source, failures);
    };

    clearTimeout(this.#idleTimer);
    this.#idleTimer = setTimeout(list, isFirstRound ? PROBE_INTERVAL_MS : IDLE_MEMBERS_MS).unref();
  }

  async #listWhileIdle(source: Endpoint, failures: number): Promise<void> {
    try {
      // The address of a node that has left may now be another cluster's.
      const members = await listMembers(source);
      if (this.knowsAny(members) || this.#incarnations.size === 0) {
        this.#setMembers(members, source);
        this.#listLater(source, 0);
        return;
      }
    } catch (error) {
      // Repeating an outdated password would count against the logins of other programs.
      const isRefused = (error as NaradError).code === "wrongSecret";
      if (isRefused && !(error instanceof UnconfirmedError)) return;
    }

    const next = this.#after(source).find((other) => other.address.isNode);
    this.#listLater(next ?? source, failures + 1);
  }

  #setMembers(members: Member[], source: Endpoint): void {
    const known = new Map(this.#endpoints.map((other) => [other.address.url.href, other]));
    const listed = new Set([...this.#given, this.preferred]);

    // A node that is marked dead may only be cut off from the others.
    for (const member of sortedLast(members, ({ status }) => status !== "alive")) {
      if (!member.http_addr) continue;

      // HTTP may listen on all of a machine's addresses, or on its loopback alone.
      const url = new URL(`${source.address.url.protocol}//${member.addr}`);
      url.port = member.http_addr.replace(/.*:/, "");

      const address = { url, isNode: true };
      const endpoint = known.get(url.href) ?? new Endpoint(address, this.#settings, false);
      endpoint.id = member.id;
      listed.add(endpoint);
    }

    for (const former of this.#endpoints) if (!listed.has(former)) this.suspects.delete(former);
    this.#endpoints = [...listed];
    this.#incarnations = new Set(members.map((member) => member.incarnation));
    this.hasChoice ||= members.length > 1 && listed.size > 1;
  }

  /** The other addresses, from the next one on. */
  #after(endpoint: Endpoint): Endpoint[] {
    const index = this.#endpoints.indexOf(endpoint);
    if (index < 0) return this.#endpoints;

    return [...this.#endpoints.slice(index + 1), ...this.#endpoints.slice(0, index)];
  }

  async #isReady(endpoint: Endpoint): Promise<boolean> {
    if (!this.hasChoice || this.suspects.causeOf(endpoint)) return false;
    return (await this.#probes.check(endpoint)) && !this.suspects.causeOf(endpoint);
  }

  #beginSearch(candidates: Endpoint[]): void {
    const ordered = sortedLast(candidates, (other) => this.suspects.causeOf(other) !== undefined);
    this.#isVacant = true;
    this.#searchedMs = performance.now();

    this.#search ??= this.#probes
      .race(ordered, () => !this.#isVacant)
      .then(() => {
        this.#search = undefined;
      });
  }

  #probeSuspects(): void {
    if (this.suspects.isEmpty || this.#search) return;

    for (const endpoint of this.#endpoints) {
      if (!this.#isVacant && !this.suspects.causeOf(endpoint)) continue;

      const isWanted = endpoint.isExpected || this.#isVacant;
      this.#probes.begin(endpoint, isWanted ? PROBE_INTERVAL_MS : UNEXPECTED_INTERVAL_MS);
    }
  }
}

function sortedLast<Item>(items: Item[], isLast: (item: Item) => boolean): Item[] {
  return [...items.filter((item) => !isLast(item)), ...items.filter(isLast)];
}
