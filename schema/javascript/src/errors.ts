import { checkMs, checkNames } from "./checks.js";
import type { Added, Unreached } from "./types.js";

/** `code` is one of the HTTP interface, `tooOld`, `handlersHung`, `aborted` or `incomplete`. */
export class NaradError extends Error {
  override name = "NaradError";
  readonly code: string;
  /** What to do next. */
  readonly hint: string;

  constructor(code: string, message: string, hint: string, options?: { cause?: unknown }) {
    super(`${message}; ${hint}`, options);
    this.code = code;
    this.hint = hint;
  }
}

/** The call may or may not have taken effect. */
export class UnknownOutcomeError extends NaradError {
  override name = "UnknownOutcomeError";

  constructor(message: string, options?: { cause?: unknown }) {
    super("unknownOutcome", message, "it may or may not have happened", options);
  }
}

/** The request has not left this process. */
export class UnsentError extends NaradError {}

/** The node has refused a login without asking the leader, so it may have missed a change. */
export class UnconfirmedError extends NaradError {}

/** The node has refused the whole request, and has said when to come back. */
export class BusyError extends NaradError {
  retryAfterMs = 0;
}

/** Some jobs of `addBulk` were not stored, or may not be. */
export class BulkError extends NaradError {
  override name = "BulkError";
  /** One for each job, in order. */
  readonly results: (Added | NaradError)[];

  constructor(results: (Added | NaradError)[], first: NaradError) {
    const failed = results.filter((result) => result instanceof NaradError).length;
    const message = `${failed} of ${results.length} jobs have failed, the first with: ${first.message}`;

    super(first.code, message, "see results for each job", { cause: first });
    this.results = results;
  }
}

/** A replay has met deleted or damaged records. */
export class GapError extends NaradError {
  override name = "GapError";
  /** Where a new replay can begin. */
  readonly nextOffset: number;

  constructor(message: string, nextOffset: number) {
    super("gone", message, `go on at offset ${nextOffset}`);
    this.nextOffset = nextOffset;
  }
}

/** A redrive has ended, and has left jobs in the dead-letter topic. */
export class RedriveError extends NaradError {
  override name = "RedriveError";
  /** The jobs that did go back. */
  readonly moved: number;

  constructor(moved: number, reasons: string[]) {
    const message = `the redrive has moved ${moved}, but not all: ${reasons.join("; ")}`;

    super("incomplete", message, "remove the cause, and redrive again");
    this.moved = moved;
  }
}

/** Throw it to fail a job, with `delayMs` in place of the topic's backoff. */
export class Retry extends Error {
  override name = "Retry";
  readonly delayMs: number | undefined;

  constructor(reason: string, options: { delayMs?: number | undefined } = {}) {
    super(reason);
    if (typeof reason === "object") throw new TypeError("write new Retry(reason, { delayMs })");
    checkNames("Retry", options, ["delayMs"]);
    this.delayMs = checkMs("delayMs", options.delayMs);
  }
}

/** Throw it to run a job later, without counting this delivery. */
export class Postpone extends Error {
  override name = "Postpone";
  readonly delayMs: number;

  constructor(delayMs = 5_000) {
    super("postponed");
    checkMs("delayMs", delayMs);
    this.delayMs = delayMs;
  }
}

/** Throw it to make a job a dead letter at once. */
export class Reject extends Error {
  override name = "Reject";
}

/** Makes `instanceof` accept the same class of another copy of this package. */
function shareAmongCopies(name: string, kind: { prototype: Error }): void {
  const brand = Symbol.for(`narad.${name}`);
  Object.defineProperty(kind.prototype, brand, { value: true });

  function hasInstance(this: unknown, value: Record<symbol, unknown> | undefined): boolean {
    try {
      // Subclasses inherit this function, and must not accept all that their parent does.
      if (this !== kind) return Function.prototype[Symbol.hasInstance].call(this, value);
      return value?.[brand] === true;
    } catch {
      // A handler can throw a `Proxy` that refuses every look.
      return false;
    }
  }
  Object.defineProperty(kind, Symbol.hasInstance, { value: hasInstance });
}

// A minifier renames classes, but not these keys.
const SHARED = {
  NaradError,
  UnknownOutcomeError,
  BulkError,
  GapError,
  RedriveError,
  Retry,
  Postpone,
  Reject,
};
for (const [name, kind] of Object.entries(SHARED)) shareAmongCopies(name, kind);

const NOT_DONE_YET = new Set([
  ...["busy", "unavailable", "frozen", "diskFull", "notOwner", "notLeader", "notReady"],
  ...["shuttingDown", "notMember", "dead", "tooManyLogins"],
]);
const PERHAPS_DONE = new Set(["unknownOutcome", "timeout", "closed", "internal"]);

export function mayHaveHappened(error: NaradError): boolean {
  return PERHAPS_DONE.has(error.code);
}

/** Whether the same call can succeed later, or at another node. */
export function isTransient(error: NaradError): boolean {
  return NOT_DONE_YET.has(error.code) || mayHaveHappened(error);
}

export function leftOut(unreached: Unreached[]): string {
  return unreached.map(({ node, reason }) => `${node} is left out: ${reason}`).join("; ");
}

/** The error in a node's JSON. */
export interface Problem {
  code: string;
  detail?: string;
  next_offset?: number;
  message: string;
  hint: string;
}

export function errorOf(problem: Problem, retryAfter?: string): NaradError {
  const { code, detail, message, hint } = problem;
  if (problem.next_offset !== undefined) return new GapError(message, problem.next_offset);
  if (detail === "unconfirmed") return new UnconfirmedError(code, message, hint);

  // Every 503 has a `Retry-After`, but only after `busy` would an earlier retry do harm.
  const retryAfterMs = 1_000 * Number(retryAfter);
  if (code === "busy" && retryAfterMs > 0) {
    return Object.assign(new BusyError(code, message, hint), { retryAfterMs });
  }
  return new NaradError(code, message, hint);
}

/** Turns a rejection into a value, unless it is a bug. */
export function asValue(error: unknown): NaradError {
  if (error instanceof NaradError) return error;
  throw error;
}
