// Asks nodes whether they are well, with one probe for each at a time.

import type { Endpoint } from "./endpoint.js";
import type { Exchange, Reply } from "./exchange.js";
import { type Cause, causeIn } from "./suspects.js";

/** A call that is open for so long has its node probed. */
export const PROBE_AFTER_MS = 200;
/** How often a suspect is probed, and how long a good answer counts. */
export const PROBE_INTERVAL_MS = 1_000;
/** A probed node that shows no life for so long, and for some round trips, is silent. */
const PROBE_TIMEOUT_MS = 600;
/** How long one address is waited for before the next is tried. */
export const NEXT_DIAL_MS = 250;
/** A connection, its handshake and the request take three, and one is to spare. */
export const ROUND_TRIPS = 4;
/** Silence is counted in such steps, so that a blocked event loop counts as only one. */
const STEP_MS = 50;

export type Verdict = Cause | "ready";

interface Probe {
  beganMs: number;
  isOpen: boolean;
  ended: Promise<void>;
}

/** Whether the promise resolves in time. Unlike a probe, this keeps the process alive. */
export async function within(ms: number, promise: Promise<unknown>): Promise<boolean> {
  let timer: NodeJS.Timeout | undefined;
  const timeout = new Promise<boolean>((resolve) => {
    timer = setTimeout(() => setImmediate(resolve, false), ms);
  });

  return await Promise.race([promise.then(() => true), timeout]).finally(() => clearTimeout(timer));
}

export class Probes {
  readonly #latest = new WeakMap<Endpoint, Probe>();
  readonly #onVerdict: (endpoint: Endpoint, verdict: Verdict) => void;

  constructor(onVerdict: (endpoint: Endpoint, verdict: Verdict) => void) {
    this.#onVerdict = onVerdict;
  }

  /** Begins a probe, unless the latest is open or younger than `ageMs`. */
  begin(endpoint: Endpoint, ageMs: number): Probe {
    const beganMs = performance.now();
    const latest = this.#latest.get(endpoint);
    if (latest && (latest.isOpen || beganMs < latest.beganMs + ageMs)) return latest;

    const ended = examine(endpoint).then((verdict) => {
      probe.isOpen = false;
      if (verdict) this.#onVerdict(endpoint, verdict);
    });
    const probe = { beganMs, isOpen: true, ended };

    this.#latest.set(endpoint, probe);
    return probe;
  }

  /** Returns whether a recent probe has ended. All callers together wait only briefly for one. */
  async check(endpoint: Endpoint): Promise<boolean> {
    const probe = this.begin(endpoint, PROBE_INTERVAL_MS);
    const endMs = probe.beganMs + NEXT_DIAL_MS + ROUND_TRIPS * endpoint.roundTripMs;
    const leftMs = endMs - performance.now();

    if (probe.isOpen && leftMs > 0) await within(leftMs, probe.ended);
    return !probe.isOpen;
  }

  /** Probes one address after another, with overlap, until `isWon` or all have their verdict. */
  async race(endpoints: Endpoint[], isWon: () => boolean): Promise<void> {
    const endings: Promise<void>[] = [];
    let onWin: () => void;
    const won = new Promise<void>((resolve) => {
      onWin = resolve;
    });

    for (const endpoint of endpoints) {
      const { ended } = this.begin(endpoint, 0);
      endings.push(ended);
      void ended.then(() => isWon() && onWin());

      await within(NEXT_DIAL_MS, Promise.race([won, ended]));
      if (isWon()) return;
    }
    await within(PROBE_INTERVAL_MS, Promise.race([won, Promise.all(endings)]));
  }
}

async function examine(endpoint: Endpoint): Promise<Verdict | undefined> {
  const heardBeforeMs = endpoint.heardMs;
  let heardMs = heardBeforeMs;
  let silenceMs = 0;
  let isSilent = false;
  let exchange: Exchange | undefined;

  const timer = setInterval(() => {
    silenceMs = endpoint.heardMs === heardMs ? silenceMs + STEP_MS : 0;
    heardMs = endpoint.heardMs;
    isSilent = silenceMs >= PROBE_TIMEOUT_MS + ROUND_TRIPS * endpoint.roundTripMs;

    // Even after `unref`, a connection that is still being made would keep the process alive.
    if (isSilent) exchange?.timeOut("it does not answer");
  }, STEP_MS).unref();

  try {
    exchange = endpoint.askHealth();
    return readHealth(endpoint, await exchange.reply);
  } catch {
    if (isSilent) return "silent";

    // One broken connection says nothing against a node that answers on others.
    return exchange?.isSent && endpoint.heardMs > heardBeforeMs ? undefined : "unreachable";
  } finally {
    clearInterval(timer);
  }
}

/** A proxy answers 5xx if it has no node, and may answer 4xx since it passes on only `/v1`. */
function readHealth(endpoint: Endpoint, { status, headers }: Reply): Verdict {
  if (status >= 500) return "unreachable";

  const condition = headers["narad-condition"];
  endpoint.id = headers["narad-node"]?.toString() ?? endpoint.id;
  endpoint.hidesCondition = condition === undefined;
  return causeIn(condition) ?? "ready";
}
