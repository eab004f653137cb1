// Runs a handler within its time limit. One that cannot be stopped keeps its slot.

import { AsyncResource } from "node:async_hooks";
import { NaradError } from "../errors.js";
import type { Handler } from "../types.js";
import type { Acks } from "./acks.js";
import type { Failures } from "./failures.js";
import { LeasedJob } from "./job.js";
import { LeaseLost, type Leases } from "./leases.js";
import type { Lease, Setup, State } from "./state.js";
import { formatDuration } from "./text.js";

/** A worker whose slots all overrun waits so many limits, since a handler may only be slow. */
const HUNG_LIMITS = 10;
/** The most that it waits, since no job runs meanwhile. */
const HUNG_MAX_MS = 60_000;
/** How long a handler may take to heed its signal before it is reported. */
const HEED_MS = 100;

export interface Parts {
  state: State;
  acks: Acks;
  leases: Leases;
  failures: Failures;
  stopWith: (error: NaradError) => void;
}

export class Handlers<Data> {
  readonly #setup: Setup;
  readonly #parts: Parts;
  readonly #handler: Handler<Data>;

  constructor(setup: Setup, parts: Parts, handler: Handler<Data>) {
    this.#setup = setup;
    this.#parts = parts;
    this.#handler = handler;
  }

  /** Takes a slot at once, and keeps the lease until it is settled. */
  async run(lease: Lease): Promise<void> {
    const { state, acks, leases, failures } = this.#parts;
    state.occupySlot(lease);

    if (lease.message.alone || lease.source.isOrdered) {
      const isBehindKey = !lease.message.alone && !this.#isTurnOf(lease);
      await state.until(() => state.isStopping || this.#isTurnOf(lease));

      // The earlier job's extension ends the wait, so this one's would show a cancel too late.
      const needsCheck = isBehindKey && this.#setup.stopLostJobs;
      if (needsCheck && !lease.isLost && !state.isStopping) await leases.extend([lease]);

      if (lease.isLost) return state.release(lease);
      if (state.isStopping) return await leases.giveBack([lease]);
    }

    const beganMs = performance.now();
    try {
      await this.#handle(lease, beganMs);
    } catch (error) {
      lease.interrupt = undefined;
      // The worker has caused this error, so it is no failure.
      if (lease.isLost && error instanceof LeaseLost) return state.release(lease);
      return await failures.settle(lease, error);
    }

    this.#setup.window.noteSuccess(beganMs, performance.now());
    lease.interrupt = undefined;
    lease.hasEnded = true;
    if (lease.isLost) return state.release(lease);

    // A job that must run alone is acked before the next one is leased.
    acks.push(lease);
    if (lease.message.alone) acks.sendQueued();
    else state.freeSlot(lease);
  }

  /** An owner delivers one job of a key at a time, but a handler may outlast its lease. */
  #isTurnOf(lease: Lease): boolean {
    const { held, longPolls } = this.#parts.state;
    const { key, alone } = lease.message;
    if (alone) return held.size === 1 && longPolls === 0;
    if (key === undefined) return true;

    for (const earlier of held) {
      if (earlier === lease) break;

      const isRunning = !earlier.hasEnded && !earlier.isLost;
      if (isRunning && earlier.source === lease.source && earlier.message.key === key) return false;
    }
    return true;
  }

  #handle(lease: Lease, beganMs: number): Promise<unknown> {
    const job = new LeasedJob<Data>(lease);
    const { timeLimitMs } = this.#setup;

    return new Promise((resolve, reject) => {
      const interrupt = (why: Error): void => {
        clearTimeout(timer);
        reject(why);
        job.abort(why);
        if (why instanceof LeaseLost) void this.#awaitInterrupted(lease, running, beganMs);
      };
      const timeOut = (limitMs: number): void => {
        interrupt(new Error(`ran longer than ${formatDuration(limitMs)}`));
        void this.#awaitOverrun(lease, running, limitMs);
      };

      lease.interrupt = interrupt;
      const timer = timeLimitMs ? setTimeout(timeOut, timeLimitMs, timeLimitMs) : undefined;

      // In a scope of its own, a job's `AsyncLocalStorage` does not reach the next job.
      const scope = new AsyncResource("narad.job");
      const call = (): unknown => scope.runInAsyncScope(this.#handler, undefined, job);
      const running = new Promise((done) => done(call())).then(resolve, reject);
      if (timer) void running.then(() => clearTimeout(timer));
    });
  }

  /** Keeps the slot. Counting it as hung before the time limit would let a purge end the worker. */
  async #awaitInterrupted(lease: Lease, running: Promise<void>, beganMs: number): Promise<void> {
    const { state } = this.#parts;
    const { timeLimitMs } = this.#setup;

    let hasEnded = false;
    state.interrupted += 1;
    void running.then(() => {
      hasEnded = true;
      state.notify();
    });

    const leftMs = timeLimitMs && beganMs + timeLimitMs - performance.now();
    await state.until(() => hasEnded || state.isStopping, leftMs);

    state.interrupted -= 1;
    if (timeLimitMs && !hasEnded) void this.#awaitOverrun(lease, running, timeLimitMs);
    state.notify();
  }

  async #awaitOverrun(lease: Lease, running: Promise<void>, limitMs: number): Promise<void> {
    const { state, stopWith } = this.#parts;
    const { concurrency, log } = this.#setup;

    let hasEnded = false;
    state.overrunning += 1;
    void running.then(() => {
      hasEnded = true;
      state.overrunning -= 1;
      state.notify();
    });

    await state.until(() => hasEnded || state.isStopping, HEED_MS);
    if (hasEnded || state.isStopping) return;

    const fact = "its handler cannot be stopped, and keeps its slot until it ends";
    log(`${lease} is past its time limit, but ${fact}`);

    let isResolved = false;
    const isOver = (): boolean => {
      isResolved ||= state.isStopping || state.overrunning < concurrency;
      return isResolved;
    };
    await state.until(isOver, Math.min(limitMs * HUNG_LIMITS, HUNG_MAX_MS));
    if (isOver()) return;

    const message =
      "every slot is held by a handler that is past its time limit and cannot be stopped";
    const hint = "restart the process, and pass job.signal to the handler's calls";
    stopWith(new NaradError("handlersHung", message, hint));
  }
}
