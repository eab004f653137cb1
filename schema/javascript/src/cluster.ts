// Chooses the address for a request, and turns to the next when one fails.

import { setTimeout as sleep } from "node:timers/promises";
import { type Answer, Endpoint, type Request } from "./endpoint.js";
import { asValue, isTransient, mayHaveHappened, UnknownOutcomeError } from "./errors.js";
import { readSettings, type Settings } from "./settings.js";
import type { ConnectionOptions } from "./types.js";

/** How often the members are listed while requests are made. A drain mostly takes longer. */
const MEMBERS_AGE_MS = 10_000;
/** What an attempt gets even when the time is nearly over. */
const LAST_ATTEMPT_MS = 500;
/** Below the 5 s for which a restarted node keeps its leases. */
const PAUSE_MAX_MS = 1_000;

/** Programs make a queue for each request, so equal settings share connections. */
const clusters = new Map<string, Cluster>();
/** Beyond so many, the oldest is no longer shared. */
const CLUSTERS_MAX = 256;

interface Member {
  addr: string;
  http_addr: string;
  status: string;
}

/** The pause after so many failures in a row. It varies, so that clients do not return together. */
export function pauseMs(failures: number): number {
  return Math.min(5 * 2 ** failures, PAUSE_MAX_MS) * (0.5 + Math.random() / 2);
}

export function clusterOf(options: ConnectionOptions = {}): Cluster {
  const settings = readSettings(options);
  const key = JSON.stringify(settings);
  const cluster = clusters.get(key) ?? new Cluster(settings);

  clusters.set(key, cluster);
  if (clusters.size > CLUSTERS_MAX) clusters.delete(clusters.keys().next().value as string);
  return cluster;
}

export class Cluster {
  readonly #settings: Settings;
  readonly #given: Endpoint[];
  #endpoints: Endpoint[];
  #current: Endpoint;
  #listedMs = -Infinity;

  constructor(settings: Settings) {
    this.#settings = settings;
    this.#given = settings.addresses.map((address) => new Endpoint(address, settings));
    this.#endpoints = this.#given;
    this.#current = this.#given[0] as Endpoint;
  }

  /** Makes one attempt. It fails only with a `NaradError`. */
  async send(request: Request): Promise<Answer> {
    const endpoint = this.#current;
    try {
      const answer = await endpoint.send(request);
      if (endpoint.address.isNode && performance.now() > this.#listedMs + MEMBERS_AGE_MS) {
        this.#learnMembers(endpoint).catch(() => {
          // The known addresses stay.
        });
      }
      return answer;
    } catch (error) {
      if (isTransient(asValue(error)) && this.#current === endpoint) {
        const next = (this.#endpoints.indexOf(endpoint) + 1) % this.#endpoints.length;
        this.#current = this.#endpoints[next] ?? endpoint;
      }
      throw error;
    }
  }

  /** Retries for `giveUpMs`, but after an unknown outcome only what `isRepeatable`. */
  async call(request: Request, giveUpMs: number, isRepeatable: boolean): Promise<Answer> {
    const endMs = performance.now() + giveUpMs;

    for (let failures = 0; ; failures++) {
      const limitMs = Math.ceil(Math.max(endMs - performance.now(), LAST_ATTEMPT_MS));
      const answer = await this.send({ ...request, limitMs }).catch(asValue);
      if (!(answer instanceof Error)) return answer;

      if (!isTransient(answer)) throw answer;
      if (performance.now() >= endMs || (!isRepeatable && mayHaveHappened(answer))) {
        const isUnnamed = mayHaveHappened(answer) && !(answer instanceof UnknownOutcomeError);
        throw isUnnamed ? new UnknownOutcomeError(answer.message, { cause: answer }) : answer;
      }
      await sleep(Math.min(pauseMs(failures), endMs - performance.now()));
    }
  }

  /** Lets the program outlive the nodes that it was given. */
  async #learnMembers(endpoint: Endpoint): Promise<void> {
    this.#listedMs = performance.now();
    const { lines } = await endpoint.send({ method: "GET", path: "/v1/cluster/members" });

    const known = new Map(this.#endpoints.map((other) => [other.address.url.href, other]));
    const listed = new Set(this.#given);
    for (const member of (lines[0] as { members: Member[] }).members) {
      if (!member.http_addr || member.status !== "alive") continue;

      // HTTP may listen on all of a machine's addresses, or on its loopback alone.
      const url = new URL(`${endpoint.address.url.protocol}//${member.addr}`);
      url.port = member.http_addr.replace(/.*:/, "");
      listed.add(known.get(url.href) ?? new Endpoint({ url, isNode: true }, this.#settings));
    }
    this.#endpoints = [...listed];
  }
}
