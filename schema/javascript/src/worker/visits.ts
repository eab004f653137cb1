// Lets a worker serve both sides of a cut between a topic's owners.
//
// A poll's answer names the owners that its node cannot reach, and the next poll visits one of
// them. That one names the first in turn, so the worker alternates until an answer names nobody.

import type { Answer, Endpoint } from "../endpoint.js";
import type { Setup } from "./state.js";

/** The longest wait of a visit, during which the other side's jobs lie still. */
const VISIT_WAIT_MS = 250;
/** How long leases are settled at their owners after trouble: beyond their next extension. */
const DIRECT_MS = 15_000;

export class Visits {
  #latest: Endpoint | undefined;
  #unreached: string[] = [];
  #hadJobs = false;
  /** The node that the log has named as cut off in this episode. */
  #reported: Endpoint | undefined;
  #directUntilMs = 0;

  get isDue(): boolean {
    return this.#unreached.length > 0;
  }

  /** A side with a backlog does not wait for an idle one. */
  get waitMaxMs(): number {
    return this.#hadJobs ? 1 : VISIT_WAIT_MS;
  }

  get settlesDirectly(): boolean {
    return performance.now() < this.#directUntilMs;
  }

  settleDirectly(): void {
    this.#directUntilMs = performance.now() + DIRECT_MS;
  }

  note({ endpoint, headers, lines }: Answer, wasVisit: boolean): void {
    this.#latest = endpoint;
    this.#unreached = headers["narad-unreached"]?.toString().split(/,\s*/) ?? [];
    this.#hadJobs = lines.length > 0;

    // The other side may not have noticed the cut, so its word does not end the episode.
    if (this.isDue) this.settleDirectly();
    else if (!wasVisit || endpoint === this.#reported) this.#reported = undefined;
  }

  /** Where the next poll should go, if this worker can reach an owner that its node cannot. */
  async choose({ cluster, log }: Setup): Promise<Endpoint | undefined> {
    const from = this.#latest;
    const ids = this.#unreached.splice(0);
    ids.push(...ids.splice(0, Math.floor(Math.random() * ids.length)));

    const host = await cluster.roster.reach(ids);
    if (from && host && !this.#reported) {
      this.#reported = from;
      log(`${from.name} cannot reach ${host.name}, so this worker polls both`);
    }
    return host;
  }
}
