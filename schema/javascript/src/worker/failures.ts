// Settles a job whose handler has thrown.

import { asValue, isTransient, type NaradError, Postpone, Reject, Retry } from "../errors.js";
import type { Leases, Route } from "./leases.js";
import type { Lease, Setup, State } from "./state.js";
import { reasonOf } from "./text.js";
import { wishOf } from "./thrown.js";
import { traceOf } from "./trace.js";

const DELAY_MAX_MS = 12 * 3_600_000;
/** The first delay in a topic without a backoff, so that a failing job makes no busy loop. */
const RETRY_MS = 1_000;
const RETRY_DOUBLINGS = 8;
/** A stop signal can end a handler's child before it reaches the worker, which waits so long. */
const DOUBT_MS = 500;
const DOUBT_WITH_BACKOFF_MS = 100;
const DOUBT_IN_LAST_DELIVERY_MS = 1_000;
/** How long a failure waits for the topic's settings, and keeps its slot for its nack. */
const SLOW_MS = 500;

/** Interrupts the handlers at a forced close. */
export class Stopped extends Error {}

export class Failures {
  readonly #setup: Setup;
  readonly #state: State;
  readonly #leases: Leases;
  #hasWarnedOfDelay = false;

  constructor(setup: Setup, state: State, leases: Leases) {
    this.#setup = setup;
    this.#state = state;
    this.#leases = leases;
  }

  async settle(lease: Lease, thrown: unknown): Promise<void> {
    const error = readable(wishOf(thrown) ?? thrown);
    if (error instanceof Postpone) return await this.#postpone(lease, error);
    if (error instanceof Reject) return await this.#reject(lease, error);
    return await this.#fail(lease, error);
  }

  async #postpone(lease: Lease, { delayMs }: Postpone): Promise<void> {
    const route = `postpones?delay=${this.#bounded(lease, delayMs)}ms`;
    this.#release(lease, await this.#send(lease, route));
  }

  async #reject(lease: Lease, error: Reject): Promise<void> {
    const reason = reasonOf(error);
    const route = `rejects?reason=${encodeURIComponent(reason)}`;
    const refusal = await this.#send(lease, route, traceOf(error));

    if (refusal && isRefusal(refusal)) {
      const { message } = refusal;
      this.#setup.log(`${lease} cannot be rejected (${reason}), so it is retried: ${message}`);
      return await this.#fail(lease, error);
    }

    if (!refusal && !lease.isLost) {
      this.#setup.log(`${lease} is rejected, and becomes a dead letter: ${reason}`, error);
    }
    this.#release(lease, refusal);
  }

  async #fail(lease: Lease, error: unknown): Promise<void> {
    const reason = reasonOf(error);
    const delayMs = error instanceof Stopped ? undefined : await this.#delay(lease, error);

    if (delayMs === undefined) {
      if (lease.isLost) return this.#state.release(lease);

      this.#setup.log(`${lease} goes back uncounted because of the stop: ${reason}`, error);
      return await this.#leases.giveBack([lease]);
    }

    this.#setup.log(`${lease} failed in delivery ${lease.message.deliveries}: ${reason}`, error);
    const delay = delayMs > 0 ? `&delay=${delayMs}ms` : "";
    const route = `nacks?reason=${encodeURIComponent(reason)}${delay}`;
    this.#release(lease, await this.#send(lease, route, traceOf(error)));
  }

  /** The wait before the retry, 0 for the topic's own, or undefined if a stop may be the cause. */
  async #delay(lease: Lease, error: unknown): Promise<number | undefined> {
    const state = this.#state;
    const named = error instanceof Retry ? error.delayMs : undefined;
    if (named === undefined || !lease.source.settings) await this.#refreshSettings(lease);

    const { deliveries, alone } = lease.message;
    const { max_deliveries = 0, retry_backoff } = lease.source.settings ?? {};
    const isLast = max_deliveries > 0 && deliveries >= max_deliveries;

    // Taking the failure for a stop would bring the job back before the time that it has named.
    if (named !== undefined && !isLast) return this.#bounded(lease, named);

    const ownMs = RETRY_MS * 2 ** Math.min(deliveries - 1, RETRY_DOUBLINGS);
    const delayMs = isLast || retry_backoff ? 0 : ownMs;
    let doubtMs = delayMs > 0 ? DOUBT_MS : DOUBT_WITH_BACKOFF_MS;
    if (isLast) doubtMs = DOUBT_IN_LAST_DELIVERY_MS;

    if (!alone) state.freeSlot(lease);
    await state.pause(doubtMs);
    return state.isStopping ? undefined : Math.max(delayMs - doubtMs, 0);
  }

  /** The backoff can have changed. The last known one does if no node answers soon. */
  async #refreshSettings(lease: Lease): Promise<void> {
    let isDone = false;
    const describing = lease.source.describe(this.#setup).catch(asValue);
    void describing.then(() => {
      isDone = true;
      this.#state.notify();
    });

    await this.#state.until(() => isDone, lease.source.settings ? SLOW_MS : undefined);
  }

  /** Never 0, which would ask for the topic's backoff. */
  #bounded(lease: Lease, delayMs: number): number {
    if (delayMs > DELAY_MAX_MS && !this.#hasWarnedOfDelay) {
      const rule = "such delays are shortened to 12h";
      this.#setup.log(`${lease} asks for a delay of more than 12h; ${rule}`);
      this.#hasWarnedOfDelay = true;
    }
    return Math.min(Math.max(Math.ceil(delayMs), 1), DELAY_MAX_MS);
  }

  async #send(lease: Lease, route: Route, detail?: string): Promise<NaradError | undefined> {
    lease.hasEnded = true;
    if (lease.isLost) return undefined;

    // An owner that is away must not stall the other partitions.
    const timer = setTimeout(() => this.#state.freeSlot(lease), SLOW_MS);
    const failed = await this.#leases.settle(route, [lease], { detail });

    clearTimeout(timer);
    return failed.get(lease);
  }

  #release(lease: Lease, error: NaradError | undefined): void {
    this.#leases.release([lease], new Map(error ? [[lease, error]] : []));
  }
}

/** Tries what settling reads, since a `Proxy` or a getter that throws would end the process. */
function readable(error: unknown): unknown {
  try {
    void (error instanceof Stopped);
    if (error instanceof Postpone || error instanceof Retry) void error.delayMs;
    return error;
  } catch {
    return reasonOf(error);
  }
}

function isRefusal(error: NaradError): boolean {
  return error.code !== "staleLease" && !isTransient(error);
}
