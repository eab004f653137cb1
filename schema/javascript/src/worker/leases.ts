// Extends and settles leases, through restarts and moves.

import { setTimeout as sleep } from "node:timers/promises";
import { pauseMs, type Trail } from "../cluster.js";
import type { Answer } from "../endpoint.js";
import { asValue, errorOf, isTransient, NaradError, type Problem } from "../errors.js";
import type { Lease, Setup, State } from "./state.js";

/** How long an ack or nack is repeated: longer than a restart. */
const PATIENCE_MS = 120_000;
/** The same for a stopping worker: within the 30 s after which Kubernetes kills. */
const STOP_PATIENCE_MS = 20_000;
/** A lease is extended when a third of it has passed, and at least so often, to notice a cancel. */
const EXTENSION_MAX_MS = 10_000;
/** The same for a worker that stops lost jobs, since this is how long a cancel takes. */
const STOPPING_EXTENSION_MAX_MS = 2_000;
/** The most time between two looks for leases to extend. */
const LOOK_MAX_MS = 250;
/** What a lease is taken to last until its topic's settings have come. */
const UNKNOWN_VISIBILITY_MS = 300;

/** Interrupts a handler whose lease its owner has ended. */
export class LeaseLost extends Error {}

/** A route below the topic, with its query. */
export type Route = string;

interface SettleOptions {
  /** Of a nack or reject. */
  detail?: string | undefined;
  mayRepeat?: (error: NaradError) => boolean;
}

/** The parameters that polls and extensions share. */
export function leaseQuery(visibilityMs: number, { consumer }: Setup): string {
  return `${visibilityMs > 0 ? `visibility=${visibilityMs}ms&` : ""}consumer=${consumer}`;
}

export function byPartition(leases: Iterable<Lease>): Iterable<Lease[]> {
  const groups = new Map<string, Lease[]>();
  for (const lease of leases) {
    const place = `${lease.source.name}/${lease.message.partition}/${lease.visibilityMs}`;
    const group = groups.get(place) ?? [];
    group.push(lease);
    groups.set(place, group);
  }
  return groups.values();
}

export class Leases {
  readonly #setup: Setup;
  readonly #state: State;

  constructor(setup: Setup, state: State) {
    this.#setup = setup;
    this.#state = state;
  }

  /** Sends leases of one partition until each has a final answer. Returns those that failed. */
  async settle(
    route: Route,
    leases: Lease[],
    { detail, mayRepeat = () => true }: SettleOptions = {},
  ): Promise<Map<Lease, NaradError>> {
    const failed = new Map<Lease, NaradError>();
    const beganMs = performance.now();
    const trail: Trail = {};

    for (let open = leases, failures = 0; ; failures++) {
      const errors = await this.#send(route, open, trail, detail);
      const { isStopping, isForced } = this.#state;
      const endMs = beganMs + (isStopping ? STOP_PATIENCE_MS : PATIENCE_MS);
      const isLate = isForced || performance.now() >= endMs;

      open = open.filter((lease, index) => {
        const error = errors[index];
        if (error && isTransient(error) && !isLate && mayRepeat(error)) return true;

        if (error) failed.set(lease, error);
        return false;
      });

      if (open.length === 0) return failed;
      await sleep(pauseMs(failures));
    }
  }

  async #send(
    route: Route,
    leases: Lease[],
    trail: Trail,
    detail?: string,
  ): Promise<(NaradError | undefined)[]> {
    const errors: (NaradError | undefined)[] = [];

    while (errors.length < leases.length) {
      const rest = leases.slice(errors.length);
      const lines = rest.map(({ message }) => ({ receipt_handle: message.receipt_handle, detail }));
      const body = JSON.stringify(lines);
      const answer = await this.#post(route, rest[0] as Lease, body, trail).catch(asValue);

      // When all lines are refused, the answer is only the first one's error.
      if (answer instanceof NaradError && answer.code === "staleLease") {
        errors.push(answer);
        continue;
      }

      for (const index of rest.keys()) {
        if (answer instanceof NaradError) errors.push(answer);
        else errors.push(errorOfLine(answer.lines[index]));
      }
    }
    return errors;
  }

  /** After trouble it goes straight to the owner, from which the usual node may be cut off. */
  async #post(route: Route, lease: Lease, body: string, trail: Trail): Promise<Answer> {
    const { cluster } = this.#setup;
    const { owners, visits } = lease.source;
    const owner = owners[lease.message.partition] ?? "(unknown)";
    if (trail.failedAt) visits.settleDirectly();

    const isDirect = visits.settlesDirectly && trail.failedAt?.id !== owner;
    const to = isDirect ? await cluster.roster.reach([owner]) : undefined;

    const path = `${lease.source.path}/${route}`;
    const request = { method: "POST", path, expects: "outcomes", body, pool: owner } as const;
    return await cluster.send(request, { atSuspect: "repeat", to, trail });
  }

  /** Ends leases, with the error of each that was not settled. */
  release(leases: Lease[], failed: Map<Lease, NaradError>): void {
    for (const lease of leases) {
      const error = failed.get(lease);
      if (error?.code === "staleLease") {
        this.reportGone(lease);
      } else if (error) {
        this.#setup.log(`${lease} is not settled, and may be delivered again: ${error.message}`);
      }
      this.#state.release(lease);
    }
  }

  /** It may mean success: the repeat after a lost answer finds the lease settled. */
  reportGone(lease: Lease): void {
    const why = "it ran out, or an operator, a cancel or an earlier try has ended it";
    this.#setup.log(`${lease} has no lease any more: ${why}`);
  }

  /** Makes jobs due at once, without counting their delivery. */
  async giveBack(leases: Lease[]): Promise<void> {
    for (const lease of leases) {
      lease.hasEnded = true;
      this.#state.held.add(lease);
    }

    const returning = Array.from(byPartition(leases), async (group) => {
      const failed = await this.settle("unread", group);
      this.release(group, failed);
    });
    await Promise.all(returning);
  }

  /** Extends the running jobs' leases, until the returned function is called. */
  keepAlive(): () => void {
    const { sources, visibilityMs, stopLostJobs } = this.#setup;
    const everyMaxMs = stopLostJobs ? STOPPING_EXTENSION_MAX_MS : EXTENSION_MAX_MS;
    let timer: NodeJS.Timeout;

    const look = (): void => {
      const nowMs = performance.now();
      const due = [...this.#state.held].filter((lease) => {
        lease.visibilityMs ||= lease.source.settings?.visibility_ms ?? 0;
        const everyMs = Math.min((lease.visibilityMs || UNKNOWN_VISIBILITY_MS) / 3, everyMaxMs);
        return !lease.hasEnded && !lease.isLost && nowMs >= lease.renewedMs + everyMs;
      });
      for (const group of byPartition(due)) void this.extend(group);

      const lengths = sources.map(
        (source) => visibilityMs ?? source.settings?.visibility_ms ?? UNKNOWN_VISIBILITY_MS,
      );
      timer = setTimeout(look, Math.min(LOOK_MAX_MS, Math.min(...lengths) / 6));
    };

    look();
    return () => clearTimeout(timer);
  }

  /** Extends leases of one partition, and marks those that are lost. */
  async extend(leases: Lease[]): Promise<void> {
    const [first] = leases as [Lease];
    const route = `extends?${leaseQuery(first.visibilityMs, this.#setup)}`;
    const beganMs = performance.now();
    for (const lease of leases) lease.renewedMs = Infinity;

    let hasWarned = false;
    const mayRepeat = (error: NaradError): boolean => {
      const running = leases.find((lease) => !lease.hasEnded);
      if (running && !hasWarned) {
        this.#setup.log(
          `${running} cannot have its lease extended, still trying: ${error.message}`,
        );
      }
      hasWarned = true;
      return running !== undefined;
    };
    const failed = await this.settle(route, leases, { mayRepeat });

    for (const lease of leases) {
      lease.renewedMs = beganMs;
      if (lease.hasEnded || failed.get(lease)?.code !== "staleLease") continue;

      const why = "it ran out, or an operator or a cancel has ended it";
      const interrupt = this.#setup.stopLostJobs ? lease.interrupt : undefined;
      this.#setup.log(`${lease} has lost its lease${interrupt ? ", and is stopped" : ""}: ${why}`);

      lease.isLost = true;
      interrupt?.(new LeaseLost(`the job has lost its lease: ${why}`));
      this.#state.notify();
    }
  }
}

function errorOfLine(line: unknown): NaradError | undefined {
  if (!line) return new NaradError("internal", "the answer lacks this lease", "send it again");

  const { error } = line as { error?: Problem };
  return error && errorOf(error);
}
