import { hostname } from "node:os";
import { setImmediate as nextTurn } from "node:timers/promises";
import { checkNames, checkTimer, checkWhole } from "../checks.js";
import { clusterOf } from "../cluster.js";
import type { Handler, Topics, WorkerOptions } from "../types.js";
import { Acks } from "./acks.js";
import { Failures, Stopped } from "./failures.js";
import { Handlers } from "./handlers.js";
import { Leases } from "./leases.js";
import { Polls } from "./polls.js";
import { closeOnSignals } from "./signals.js";
import { type Setup, State } from "./state.js";
import { logToStandardError } from "./text.js";
import { parseTopics } from "./topics.js";
import { Window } from "./window.js";

const OPTIONS = [
  ...["connection", "concurrency", "timeLimitMs", "visibilityMs"],
  ...["stopLostJobs", "ahead", "signal", "log"],
];
/** The node's limits for one poll and one lease. */
const CONCURRENCY_MAX = 10_000;
const AHEAD_MAX = 256;
const VISIBILITY_MAX_MS = 12 * 3_600_000;
/** How long a forced close waits for a node: longer than the last poll. */
const FORCED_WAIT_MS = 3_000;

function setUp(topics: Topics, options: WorkerOptions): Setup {
  checkNames("Worker", options, OPTIONS);
  const { timeLimitMs, visibilityMs, stopLostJobs = false, log = logToStandardError } = options;
  const concurrency = checkWhole("concurrency", options.concurrency ?? 1, 1, CONCURRENCY_MAX);
  const ahead = checkWhole("ahead", options.ahead ?? AHEAD_MAX, 0, AHEAD_MAX);

  if (timeLimitMs !== undefined) checkTimer("timeLimitMs", timeLimitMs);
  if (visibilityMs !== undefined) checkWhole("visibilityMs", visibilityMs, 1, VISIBILITY_MAX_MS);
  if (typeof stopLostJobs !== "boolean") throw new TypeError("stopLostJobs must be true or false");
  if (typeof log !== "function") throw new TypeError("log must be a function");

  const host = hostname().replace(/[^\w.-]/g, "");
  return {
    sources: parseTopics(topics),
    cluster: clusterOf(options.connection),
    window: new Window(concurrency, ahead),
    concurrency,
    timeLimitMs,
    stopLostJobs,
    visibilityMs,
    consumer: `${host.slice(0, 40)}-${process.pid}`,
    log: (message, error) => {
      new Promise((done) => done(log(message, error))).catch(() => {
        // A job must be settled even if its failure cannot be logged.
      });
    },
  };
}

/** Runs a handler for each job of its topics, from now until it is closed. It outlives outages. */
export class Worker<Data = unknown> {
  /**
   * Resolves when the worker is closed and its jobs are settled. Rejects if it ends for a cause
   * that needs a person, such as an unknown topic; unless you catch that, it ends the process.
   */
  readonly done: Promise<void>;
  readonly #setup: Setup;
  readonly #state: State;
  #obstacle: unknown;

  constructor(topics: Topics, handler: Handler<Data>, options: WorkerOptions = {}) {
    // Calling a generator runs nothing, which would ack every job.
    if (typeof handler !== "function" || /Generator/.test(handler.constructor.name)) {
      throw new TypeError("the handler must be a function, and no generator");
    }

    this.#setup = setUp(topics, options);
    this.#state = new State(this.#setup.concurrency);

    const stopListening = this.#listen(options.signal);
    this.done = this.#run(handler).finally(stopListening);
  }

  /**
   * Takes no more jobs, and waits for the running ones; so do not await it in a handler. With
   * `force`, it aborts their signals instead, and gives them back uncounted. It returns `done`.
   */
  close(force = false): Promise<void> {
    this.#stop(force);
    return this.done;
  }

  #listen(signal: AbortSignal | undefined): () => void {
    if (!signal) return closeOnSignals((name, force) => this.#stopAtSignal(name, force));

    const stop = (): void => this.#stop(false);
    signal.addEventListener("abort", stop);
    if (signal.aborted) stop();
    return () => signal.removeEventListener("abort", stop);
  }

  #stopAtSignal(name: string, force: boolean): void {
    const { isStopping, isForced } = this.#state;
    const { sources, log } = this.#setup;

    if (!isStopping || (force && !isForced)) {
      const topics = sources.map((source) => source.name).join(",");
      const fate = force ? "go back" : "may finish";
      const hint = name === "SIGHUP" ? "; to outlive SIGHUP, pass the option signal" : "";
      log(`stopping the worker of ${topics} at ${name}; running jobs ${fate}${hint}`);
    }

    this.#stop(force);
  }

  #stop(force: boolean): void {
    const state = this.#state;
    state.isForced ||= force;
    state.isStopping = true;
    state.notify();

    if (!force) return;
    for (const lease of state.held) lease.interrupt?.(new Stopped("the worker was stopped"));
  }

  #stopWith(error: unknown): void {
    if (this.#state.held.size > 0) {
      this.#setup.log(`stopping when the running jobs have ended: ${(error as Error).message}`);
    }

    this.#obstacle ??= error;
    this.#stop(false);
  }

  async #run(handler: Handler<Data>): Promise<void> {
    const setup = this.#setup;
    const state = this.#state;
    const stopWith = (error: unknown): void => this.#stopWith(error);

    const leases = new Leases(setup, state);
    const acks = new Acks(leases, state);
    const failures = new Failures(setup, state, leases);
    const handlers = new Handlers(setup, { state, acks, leases, failures, stopWith }, handler);
    const polls = new Polls(setup, state, acks, leases, (lease) => void handlers.run(lease));

    setup.cluster.logs.add(setup.log);
    const stopExtending = leases.keepAlive();
    let isFetching = true;
    void polls
      .fetch()
      .catch(stopWith)
      .then(() => {
        isFetching = false;
        acks.expectPoll(false);
        state.notify();
      });

    const isOver = (): boolean => !isFetching && state.held.size === 0 && state.longPolls === 0;
    await state.until(() => isOver() || state.isForced);
    await state.until(isOver, FORCED_WAIT_MS);
    stopExtending();
    setup.cluster.logs.delete(setup.log);

    // Node.js drops an unread signal with its listener. It reads signals between these turns.
    await nextTurn();
    await nextTurn();

    if (this.#obstacle) throw this.#obstacle;
  }
}
