// Acks go out with the next poll, so that a job takes one request and not two. Those that no poll
// carries in time, or whose result its answer does not list, go out on their own.

import { byPartition, type Leases } from "./leases.js";
import type { Lease, State } from "./state.js";
import type { Source } from "./topics.js";

/** How long an ack waits for a poll, so that it has left within 10 ms. */
const WAIT_MS = 6;
/** The most that a node takes with a poll. */
const CARRIED_MAX = 1_000;
/** How long polls carry nothing after a failure, since an owner may hang. */
const DETOUR_MS = 10_000;

export class Acks {
  readonly #leases: Leases;
  readonly #state: State;
  #queued: Lease[] = [];
  #timer: NodeJS.Timeout | undefined;
  #isPollNear = false;
  #detourUntilMs = 0;

  constructor(leases: Leases, state: State) {
    this.#leases = leases;
    this.#state = state;
  }

  push(lease: Lease): void {
    if (this.#queued.push(lease) > 1) return;

    if (this.#isPollNear) this.#timer = setTimeout(() => this.sendQueued(), WAIT_MS);
    else setImmediate(() => this.sendQueued());
  }

  /** Says whether a poll will soon begin, for which acks should wait. */
  expectPoll(isNear: boolean): void {
    this.#isPollNear = isNear;
    if (!isNear) this.sendQueued();
  }

  sendQueued(): void {
    this.sendApart(this.#take(() => true));
  }

  takeForPoll(source: Source): Lease[] {
    const isDetoured = performance.now() < this.#detourUntilMs;
    if (isDetoured || this.#queued.length > CARRIED_MAX) this.sendQueued();

    return this.#take((lease) => lease.source === source);
  }

  /** Takes the letters with which a poll's answer lists the results, if it has any. */
  answer(carried: Lease[], letters: string): void {
    const open = carried.filter((lease, index) => {
      if (letters[index] === "g") this.#leases.reportGone(lease);
      else if (letters[index] !== "d") return true;

      this.#state.release(lease);
      return false;
    });

    if (open.length > 0) this.#detourUntilMs = performance.now() + DETOUR_MS;
    this.sendApart(open);
  }

  #take(isWanted: (lease: Lease) => boolean): Lease[] {
    const taken = this.#queued.filter(isWanted);
    this.#queued = this.#queued.filter((lease) => !isWanted(lease));

    if (this.#queued.length === 0) clearTimeout(this.#timer);
    return taken;
  }

  /** One request for each partition, since an owner that is away must not hold up other acks. */
  sendApart(leases: Lease[]): void {
    for (const group of byPartition(leases)) {
      void this.#leases.settle("acks", group).then((failed) => this.#leases.release(group, failed));
    }
  }
}
