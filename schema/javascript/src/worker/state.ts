// What the parts of a worker share: its options, the jobs that it holds, and whether it stops.

import type { Cluster } from "../cluster.js";
import type { Message } from "../codec.js";
import type { Source } from "./topics.js";
import type { Window } from "./window.js";

/** Finished jobs whose owner does not answer. Beyond that, the worker takes no more. */
const UNSETTLED_MAX = 2_000;

export interface Setup {
  cluster: Cluster;
  sources: Source[];
  window: Window;
  concurrency: number;
  timeLimitMs: number | undefined;
  stopLostJobs: boolean;
  visibilityMs: number | undefined;
  /** The worker's name in `narad topic consumers`. */
  consumer: string;
  log: (message: string, error?: unknown) => void;
}

/** A job from its delivery until it is settled. */
export class Lease {
  readonly source: Source;
  readonly message: Message;
  /** 0 for the topic's setting, while that is not known. */
  visibilityMs: number;
  /** When it was last known to be extended; infinite while no extension is wanted. */
  renewedMs: number;
  hasEnded = false;
  isLost = false;
  hasSlot = false;
  /** Ends the wait for its handler. */
  interrupt: ((why: Error) => void) | undefined;

  constructor(source: Source, message: Message, visibilityMs: number, renewedMs: number) {
    this.source = source;
    this.message = message;
    this.visibilityMs = visibilityMs;
    this.renewedMs = renewedMs;
  }

  toString(): string {
    return `${this.source.name}/${this.message.partition}@${this.message.offset}`;
  }
}

export class State {
  /** The leases of started jobs, and of those that go back, in order of arrival. */
  readonly held = new Set<Lease>();
  /** Handlers that are past the time limit and still run. */
  overrunning = 0;
  /** Handlers that were aborted for a lost lease, still run, and are within the time limit. */
  interrupted = 0;
  longPolls = 0;
  isStopping = false;
  isForced = false;
  readonly #concurrency: number;
  readonly #waiters = new Set<() => void>();
  #busy = 0;
  #alone = 0;

  constructor(concurrency: number) {
    this.#concurrency = concurrency;
  }

  freeSlots(): number {
    if (this.#alone > 0 || this.held.size >= this.#concurrency + UNSETTLED_MAX) return 0;
    return Math.max(this.#concurrency - this.#busy - this.overrunning - this.interrupted, 0);
  }

  occupySlot(lease: Lease): void {
    this.held.add(lease);
    lease.hasSlot = true;
    this.#busy += 1;
    if (lease.message.alone) this.#alone += 1;
  }

  freeSlot(lease: Lease): void {
    if (!lease.hasSlot) return;

    lease.hasSlot = false;
    this.#busy -= 1;
    if (lease.message.alone) this.#alone -= 1;
    this.notify();
  }

  release(lease: Lease): void {
    this.held.delete(lease);
    this.freeSlot(lease);
    this.notify();
  }

  /** Lets the waiters look at their conditions. */
  notify(): void {
    for (const waiter of this.#waiters) waiter();
  }

  /** Waits until the condition holds, or for `timeoutMs`. */
  until(isSo: () => boolean, timeoutMs?: number): Promise<void> {
    if (isSo()) return Promise.resolve();

    return new Promise((resolve) => {
      const end = (): void => {
        this.#waiters.delete(waiter);
        clearTimeout(timer);
        resolve();
      };
      const waiter = (): void => {
        if (isSo()) end();
      };

      const timer = timeoutMs === undefined ? undefined : setTimeout(end, Math.max(timeoutMs, 1));
      this.#waiters.add(waiter);
    });
  }

  /** Sleeps, unless the worker stops. */
  pause(ms: number): Promise<void> {
    return this.until(() => this.isStopping, ms);
  }
}
