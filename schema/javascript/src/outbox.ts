// Sends a queue's new jobs in batches, and retries each until it has a result.

import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { type Cluster, type Plan, pauseMs } from "./cluster.js";
import { replaceDedupId } from "./codec.js";
import type { Endpoint, Request } from "./endpoint.js";
import {
  asValue,
  BusyError,
  errorOf,
  isTransient,
  mayHaveHappened,
  NaradError,
  type Problem,
  UnknownOutcomeError,
  UnsentError,
} from "./errors.js";
import { type Batch, IN_TURN, Lanes } from "./lanes.js";
import type { Owners } from "./owners.js";
import type { Added } from "./types.js";

/** Bounds the memory of a program that adds faster than the nodes store. */
const WAITING_MAX_CHARS = 256 << 20;

export type Result = Added | NaradError;

export interface NewJob {
  text: string;
  key: string | Buffer | undefined;
  id: string | undefined;
  /** Its id is automatic, chooses its partition, and has never been sent. */
  mayRedraw: boolean;
}

/** One `add` or `addBulk`. */
interface Caller {
  onResult: () => void;
  giveUpAtMs: () => number;
}

export interface Line extends NewJob {
  /** Its place among the jobs of its queue. */
  number: number;
  result: Result | undefined;
  isUnderWay: boolean;
  /** An earlier attempt may have stored it. */
  isInDoubt: boolean;
  caller: Caller;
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
  readonly #owners: Owners;
  readonly #lanes: Lanes;
  #added = 0;
  #isScheduled = false;
  #lastError: NaradError | undefined;

  constructor(cluster: Cluster, topicPath: string, giveUpMs: number) {
    this.#cluster = cluster;
    this.#path = `${topicPath}/records`;
    this.#giveUpMs = giveUpMs;
    this.#owners = cluster.ownersOf(topicPath);
    this.#lanes = new Lanes(this.#owners, cluster.callsOwners);
  }

  /** Gives up after a time in which none of these jobs got its result, or at the signal. */
  add(jobs: NewJob[], signal: AbortSignal | undefined): Promise<Result[]> {
    const chars = jobs.reduce((sum, job) => sum + job.text.length, 0);
    if (this.#lanes.waitingChars + chars > WAITING_MAX_CHARS) {
      throw new NaradError("busy", "over 256 MiB of jobs would wait", "await earlier ones first");
    }

    return new Promise((resolve) => {
      let open = jobs.length;
      let openBefore = open;
      let checkedMs = performance.now();
      const onResult = (): void => {
        if (--open > 0) return;

        clearInterval(timer);
        signal?.removeEventListener("abort", abort);
        resolve(lines.map((line) => line.result as Result));
      };

      const giveUpAtMs = (): number => checkedMs + this.#giveUpMs * (open === openBefore ? 1 : 2);
      const caller = { onResult, giveUpAtMs };
      const lines = jobs.map((job) => lineOf(job, this.#added++, caller));

      const abort = (): void => {
        const cause = signal?.reason;
        giveUp(lines, new NaradError("aborted", "it was aborted", "add it again", { cause }));
      };
      const timer = setInterval(() => {
        if (open === openBefore) giveUp(lines, this.#lastError ?? this.#timedOut());
        openBefore = open;
        checkedMs = performance.now();
      }, this.#giveUpMs);

      // Many calls may share a signal, and each removes its listener.
      if (signal) setMaxListeners(0, signal);
      signal?.addEventListener("abort", abort);

      for (const line of lines) this.#lanes.push(line);
      this.#schedule();
    });
  }

  #timedOut(): NaradError {
    return new NaradError("unavailable", `no answer in ${this.#giveUpMs} ms`, "check the nodes");
  }

  /** The callers whom the last answer has woken add their next jobs before the next turn. */
  #schedule(): void {
    if (this.#isScheduled || this.#lanes.waitingChars === 0) return;

    this.#isScheduled = true;
    setImmediate(() => void this.#dispatch());
  }

  async #dispatch(): Promise<void> {
    // Jobs wait here and not in a batch, where they would be in doubt and their ids fixed.
    const lookup = (this.#cluster.callsOwners || this.#lanes.needsOwners) && this.#owners.refresh();
    if (lookup) await lookup;
    const search = this.#cluster.roster.prepare();
    if (search) await search;

    this.#isScheduled = false;
    for (const batch of this.#lanes.takeBatches()) void this.#run(batch);
  }

  async #run(batch: Batch): Promise<void> {
    const { lane, lines } = batch;
    if (lane.owner && !lane.failedAt) batch.to = await this.#route(batch, lane.owner);

    if (this.#lanes.needsOwners) this.#redrawIds(lines);

    // Jobs that were given up are not sent, so they say nothing about the owner.
    const turn = lines.some((line) => !line.result) && batch.turn;
    const hasDrawnIds = lines.every((line) => line.mayRedraw);
    const beganMs = performance.now();
    await this.#send(batch, lines);

    // Not only `busy` counts, or an owner that fails at once would seem the quickest.
    const hasFailed = lines.some((line) => !line.result);
    if (turn) this.#owners.turns.note(turn, beganMs, performance.now(), hasFailed);
    if (hasDrawnIds) this.#noteDrawn(lines, beganMs);

    lane.failures = lines.some((line) => line.result) ? 0 : lane.failures + 1;
    if (hasFailed) {
      // The timers of the waiting calls keep the process alive, and only they should.
      await sleep(this.#pauseMs(batch), undefined, { ref: false });
    }

    this.#lanes.end(batch);
    this.#schedule();
  }

  /** The wait of a batch for several owners does not tell which of them is slow. */
  #noteDrawn(lines: Line[], beganMs: number): void {
    const { layout, nodes, turns } = this.#owners;
    const ownerOf = (line?: Line): string | undefined =>
      layout?.owners[(line?.result as Added | undefined)?.partition ?? -1];

    const owner = nodes.length > 1 && ownerOf(lines[0]);
    if (owner && lines.every((line) => ownerOf(line) === owner)) {
      turns.noteDrawn(owner, beganMs, performance.now());
    }
  }

  #pauseMs({ lane, lines, turn, retryAfterMs }: Batch): number {
    // A busy owner's advice does not concern the one whose turn comes next.
    const ownMs = pauseMs(lane.failures);
    if (!retryAfterMs || (turn && this.#owners.isSkipped(turn.owner))) return ownMs;

    // The advice is rounded up to seconds, and must leave impatient callers time for a retry.
    const adviceMs = Math.min(retryAfterMs, (lastGiveUpAtMs(lines) - performance.now()) / 2);
    return Math.max(ownMs, adviceMs * (1 + Math.random() / 2));
  }

  /** Undefined stands for the preferred node. */
  async #route(batch: Batch, laneOwner: string): Promise<Endpoint | undefined> {
    const { lane, lines, chars } = batch;
    const { roster, contacts, callsOwners } = this.#cluster;
    const { layout, turns } = this.#owners;
    const isInTurn = laneOwner === IN_TURN;

    // An ordered batch cannot be repeated early, so it should depend on no node but its owner.
    if (layout?.ordered) return roster.connected(laneOwner) ?? (await roster.reach([laneOwner]));

    // What an owner refuses, the preferred node may take, so retries alternate between them.
    const isForPreferred =
      lane.failures % 2 === 1 && !(isInTurn && this.#owners.isSkipped(roster.preferred.id));
    if (isForPreferred) return undefined;

    // Without an id, a key's earlier jobs may still be on their way from the preferred node.
    if (lines.some((line) => line.key !== undefined && line.id === undefined)) return undefined;

    // It may be the preferred node that is cut off, so an avoided owner is used if it is well.
    if (layout?.avoided.includes(laneOwner)) {
      const probed = await roster.reach([laneOwner]);
      return probed && callsOwners ? await contacts.reach(laneOwner) : probed;
    }
    if (!callsOwners) return undefined;

    if (isInTurn) batch.turn = turns.take(layout?.owners ?? [], chars, performance.now());
    const owner = batch.turn ? batch.turn.owner : laneOwner;
    if (!owner || layout?.avoided.includes(owner)) return undefined;

    return await contacts.reach(owner);
  }

  #redrawIds(lines: Line[]): void {
    const avoided = this.#owners.avoided();
    if (avoided.length === 0) return;

    for (const line of lines) {
      if (!line.mayRedraw) continue;

      line.id = this.#owners.drawAround(avoided, line.id as string);
      line.text = replaceDedupId(line.text, line.id);
    }
  }

  /** Whether an original that arrives after its repeat would be dropped, and disturb no order. */
  #mayRepeatEarly(lines: Line[]): boolean {
    const { layout } = this.#owners;
    if (!layout || layout.ordered || layout.dedup_until_done) return false;
    if (layout.dedup_window_ms <= this.#cluster.callMs) return false;

    return lines.every((line) => line.id !== undefined && !line.isInDoubt);
  }

  #plan(batch: Batch, lines: Line[]): Plan {
    if (this.#mayRepeatEarly(lines)) return { atSuspect: "fail", trail: batch.lane, to: batch.to };

    const onSuspect = (): void => {
      this.#lanes.bypass(batch);
      this.#schedule();
    };
    return { atSuspect: "wait", trail: batch.lane, to: batch.to, onSuspect };
  }

  /** Leaves the lines that are to be sent again without a result. */
  async #send(batch: Batch, part: Line[]): Promise<void> {
    const lines = part.filter((line) => !line.result);
    if (lines.length === 0) return;

    for (const line of lines) line.isUnderWay = true;
    const request: Request = {
      method: "POST",
      path: this.#path,
      expects: "outcomes",
      body: lines.map((line) => line.text).join("\n"),
      pool: batch.lane.owner,
      giveUpAtMs: lastGiveUpAtMs(lines),
    };
    const answer = await this.#cluster.send(request, this.#plan(batch, lines)).catch(asValue);

    for (const line of lines) {
      line.isUnderWay = false;
      line.mayRedraw &&= answer instanceof UnsentError;
    }

    if (!(answer instanceof NaradError)) {
      this.#lastError = undefined;
      for (const [index, line] of lines.entries()) {
        this.#settle(line, resultOf(line, answer.lines[index] as Outcome | undefined));
      }
    } else if (lines.length > 1 && /^(invalid|tooLarge)$/.test(answer.code)) {
      // Nothing is stored, and one caller's job must not fail the others'.
      const first = lines.splice(0, lines.length >> 1);
      await this.#send(batch, first);
      if (first.every((line) => line.result)) await this.#send(batch, lines);
    } else {
      if (answer instanceof BusyError) batch.retryAfterMs = answer.retryAfterMs;
      for (const line of lines) this.#settle(line, answer);
    }
  }

  #settle(line: Line, result: Result): void {
    const isOnItsWay = !(result instanceof NaradError) && result.offset === undefined;
    if (isOnItsWay && line.id !== undefined) this.#owners.doubt(line.key ?? line.id);

    if (result instanceof NaradError && isTransient(result)) {
      line.isInDoubt ||= mayHaveHappened(result);
      this.#lastError = result;
    } else {
      finish(line, result);
    }
  }
}

function lineOf({ text, key, id, mayRedraw }: NewJob, number: number, caller: Caller): Line {
  const result = undefined;
  return {
    text,
    key,
    id,
    mayRedraw,
    number,
    result,
    isUnderWay: false,
    isInDoubt: false,
    caller,
  };
}

/** The last caller counts, or in a backlog the oldest job would leave no request any time. */
function lastGiveUpAtMs(lines: Line[]): number {
  return lines.reduce((lastMs, line) => Math.max(lastMs, line.caller.giveUpAtMs()), 0);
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
  line.caller.onResult();
}

function withoutHint(error: NaradError): string {
  return error.message.slice(0, -`; ${error.hint}`.length);
}

function unknownOutcome(cause: NaradError): UnknownOutcomeError {
  if (cause instanceof UnknownOutcomeError) return cause;

  return new UnknownOutcomeError(`the job was sent, and then: ${withoutHint(cause)}`, { cause });
}

function giveUp(lines: Line[], error: NaradError): void {
  const message = `no node has answered (${withoutHint(error)})`;

  // The error may be another job's, so it must not put an unsent one in doubt.
  const sure = mayHaveHappened(error)
    ? new NaradError("unavailable", message, "check the nodes", { cause: error })
    : error;
  for (const line of lines) finish(line, sure);
}
