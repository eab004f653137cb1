// Sends a topic's new jobs in order. One request is under way, and the next takes all that waits.

import { setMaxListeners } from "node:events";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import { type Cluster, pauseMs } from "./cluster.js";
import {
  asValue,
  errorOf,
  isTransient,
  mayHaveHappened,
  NaradError,
  type Problem,
  UnknownOutcomeError,
} from "./errors.js";
import type { Added } from "./types.js";

/** Within a node's 10,000 records and 4 MiB a call, even at three bytes a character. */
const REQUEST_MAX_LINES = 5_000;
const REQUEST_MAX_CHARS = 1 << 20;
/** Bounds the memory of a program that adds faster than the nodes store. */
const WAITING_MAX_CHARS = 256 << 20;

export type Result = Added | NaradError;

interface Line {
  text: string;
  result: Result | undefined;
  isUnderWay: boolean;
  /** An earlier attempt may have stored it. */
  isInDoubt: boolean;
  onResult: () => void;
}

interface Outcome {
  partition?: number;
  offset?: number;
  duplicate?: boolean;
  error?: Problem;
}

export class Outbox {
  readonly #cluster: Cluster;
  readonly #path: string;
  readonly #giveUpMs: number;
  #waiting: Line[] = [];
  #waitingChars = 0;
  #isSending = false;
  #lastError: NaradError | undefined;

  constructor(cluster: Cluster, topicPath: string, giveUpMs: number) {
    this.#cluster = cluster;
    this.#path = `${topicPath}/records`;
    this.#giveUpMs = giveUpMs;
  }

  /** Gives up after a time in which none of these jobs got its result, or at the signal. */
  add(jobs: string[], signal: AbortSignal | undefined): Promise<Result[]> {
    const chars = jobs.reduce((sum, job) => sum + job.length, 0);
    if (this.#waitingChars + chars > WAITING_MAX_CHARS) {
      throw new NaradError("busy", "over 256 MiB of jobs would wait", "await earlier ones first");
    }

    return new Promise((resolve) => {
      let open = jobs.length;
      let openBefore = open;
      const onResult = (): void => {
        if (--open > 0) return;

        clearInterval(timer);
        signal?.removeEventListener("abort", abort);
        resolve(lines.map((line) => line.result as Result));
      };

      const lines = jobs.map((text): Line => {
        const result = undefined;
        return { text, result, isUnderWay: false, isInDoubt: false, onResult };
      });

      const abort = (): void => {
        const cause = signal?.reason;
        giveUp(lines, new NaradError("aborted", "it was aborted", "add it again", { cause }));
      };
      const timer = setInterval(() => {
        if (open === openBefore) giveUp(lines, this.#lastError ?? this.#timedOut());
        openBefore = open;
      }, this.#giveUpMs);

      // Many calls may share a signal, and each removes its listener.
      if (signal) setMaxListeners(0, signal);
      signal?.addEventListener("abort", abort);

      for (const line of lines) this.#waiting.push(line);
      this.#waitingChars += chars;
      if (!this.#isSending) void this.#sendAll();
    });
  }

  #timedOut(): NaradError {
    return new NaradError("unavailable", `no answer in ${this.#giveUpMs} ms`, "check the nodes");
  }

  async #sendAll(): Promise<void> {
    this.#isSending = true;

    for (let failures = 0; this.#waiting.length > 0; ) {
      // The callers whom the last answer has woken add their next jobs meanwhile.
      await nextTurn();
      const batch = this.#takeBatch();
      await this.#send(batch);

      const again = batch.filter((line) => !line.result);
      failures = again.length === batch.length ? failures + 1 : 0;
      if (again.length === 0) continue;

      this.#waiting = again.concat(this.#waiting);
      for (const line of again) this.#waitingChars += line.text.length;

      // The timers of the waiting calls keep the process alive, and only they should.
      await sleep(pauseMs(failures), undefined, { ref: false });
    }
    this.#isSending = false;
  }

  #takeBatch(): Line[] {
    let count = 0;
    let chars = 0;
    for (const line of this.#waiting) {
      const isFull = count === REQUEST_MAX_LINES || chars + line.text.length > REQUEST_MAX_CHARS;
      if (isFull && count > 0) break;

      count += 1;
      chars += line.text.length;
    }

    this.#waitingChars -= chars;
    return this.#waiting.splice(0, count);
  }

  /** Leaves the lines that are to be sent again without a result. */
  async #send(batch: Line[]): Promise<void> {
    const lines = batch.filter((line) => !line.result);
    if (lines.length === 0) return;

    for (const line of lines) line.isUnderWay = true;
    const body = lines.map((line) => line.text).join("\n");
    const request = { method: "POST", path: this.#path, body } as const;
    const answer = await this.#cluster.send(request).catch(asValue);
    for (const line of lines) line.isUnderWay = false;

    if (!(answer instanceof NaradError)) {
      this.#lastError = undefined;
      for (const [index, line] of lines.entries()) {
        this.#settle(line, resultOf(line, answer.lines[index] as Outcome | undefined));
      }
    } else if (lines.length > 1 && /^(invalid|tooLarge)$/.test(answer.code)) {
      // Nothing is stored, and one caller's job must not fail the others'.
      const first = lines.splice(0, lines.length >> 1);
      await this.#send(first);
      if (first.every((line) => line.result)) await this.#send(lines);
    } else {
      for (const line of lines) this.#settle(line, answer);
    }
  }

  #settle(line: Line, result: Result): void {
    if (result instanceof NaradError && isTransient(result)) {
      line.isInDoubt ||= mayHaveHappened(result);
      this.#lastError = result;
    } else {
      finish(line, result);
    }
  }
}

function resultOf(line: Line, outcome: Outcome | undefined): Result {
  if (!outcome) return new UnknownOutcomeError("the answer lacks this job");
  if (outcome.error) return errorOf(outcome.error);

  return {
    partition: outcome.partition,
    offset: outcome.offset,
    duplicate: outcome.duplicate === true,
    resent: line.isInDoubt,
  };
}

function finish(line: Line, result: Result): void {
  if (line.result) return;

  const isUnknown = result instanceof NaradError && (line.isInDoubt || line.isUnderWay);
  line.result = isUnknown ? unknownOutcome(result) : result;
  line.onResult();
}

function unknownOutcome(cause: NaradError): UnknownOutcomeError {
  if (cause instanceof UnknownOutcomeError) return cause;

  const why = cause.message.slice(0, -`; ${cause.hint}`.length);
  return new UnknownOutcomeError(`the job was sent, and then: ${why}`, { cause });
}

function giveUp(lines: Line[], error: NaradError): void {
  // The error may be another job's, so it must not put an unsent one in doubt.
  const sure = mayHaveHappened(error)
    ? new NaradError("unavailable", "no node has answered", "check the nodes", { cause: error })
    : error;
  for (const line of lines) finish(line, sure);
}
