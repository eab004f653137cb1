// Leases jobs for the free slots and the window, and starts them as slots come free.
//
// A worker polls only with a free slot and nothing held ahead, since only a slot can take a retry.
// A job that finds no slot in time goes back unread.

import { setImmediate as nextTurn } from "node:timers/promises";
import { type Plan, pauseMs } from "../cluster.js";
import type { Message } from "../codec.js";
import type { Answer, Endpoint } from "../endpoint.js";
import { asValue, isTransient, NaradError } from "../errors.js";
import { PROBE_AFTER_MS, within } from "../probes.js";
import type { Acks } from "./acks.js";
import { type Leases, leaseQuery } from "./leases.js";
import { Lease, type Setup, type State } from "./state.js";
import { Schedule, type Source, type Turn } from "./topics.js";

/** A stop waits for the last poll, since an answer that is cut off would cost a delivery. */
const LONG_POLL_MS = 1_000;
/** With fewer free slots than topics, the later topics are looked at so often. */
const SHORT_POLL_MS = 100;
/** How long a job waits for a slot, so that it is back within 50 ms. */
const HOLD_MS = 40;
/** Shorter leases could run out while they wait, so they are not fetched ahead. */
const AHEAD_VISIBILITY_MIN_MS = 1_000;
/** Handlers that never wait would otherwise keep timers, acks and the application from running. */
const TURN_MS = 3;
/** A poll that takes so long has met an owner that hangs, which later polls skip for a while. */
const SLOW_POLL_MS = 1_000;
const HURRY_MS = 10_000;
/** How often a topic's settings are read. */
const SETTINGS_AGE_MS = 5_000;

function leasesIn(answer: Answer, source: Source, visibilityMs: number): Lease[] {
  const nowMs = performance.now();
  return answer.lines.map((line) => new Lease(source, line as Message, visibilityMs, nowMs));
}

export class Polls {
  readonly #setup: Setup;
  readonly #state: State;
  readonly #acks: Acks;
  readonly #leases: Leases;
  readonly #run: (lease: Lease) => void;
  readonly #schedule: Schedule;
  /** The topic of the latest job. */
  #latest: Source | undefined;
  #failures = 0;

  constructor(setup: Setup, state: State, acks: Acks, leases: Leases, run: (lease: Lease) => void) {
    this.#setup = setup;
    this.#state = state;
    this.#acks = acks;
    this.#leases = leases;
    this.#run = run;
    this.#schedule = new Schedule(setup.sources);
  }

  /** Runs until the worker stops, or fails for a cause that does not pass by itself. */
  async fetch(): Promise<void> {
    const state = this.#state;
    for (const source of this.#setup.sources) await this.#introduce(source);

    while (!state.isStopping) {
      this.#acks.expectPoll(true);
      await state.until(() => state.isStopping || state.freeSlots() > 0);

      // Jobs that end together then share a poll.
      await nextTurn();
      if (state.isStopping || state.freeSlots() === 0) continue;

      const turns = this.#schedule.pollOrder(state.freeSlots(), this.#setup.window.size());
      if (turns.length === 1) await this.#pollOnly(turns[0] as Turn);
      else if (!(await this.#probe(turns))) await this.#idle(turns);

      if (this.#failures > 0) await state.pause(pauseMs(this.#failures));
    }
  }

  /** Looks a topic up, which also finds a misspelt one that a busy one would hide. */
  async #introduce(source: Source): Promise<void> {
    const { name } = source;
    if (this.#schedule.hasWeights && source.weight === undefined) {
      const cure = `write ${name}=1, or leave all weights out for a strict order`;
      this.#setup.log(`${name} has no weight, so it gets 1; ${cure}`);
    }

    while (!source.isFound && !this.#state.isStopping) {
      // A description has the figures of all owners, so it is late if one of them is sick.
      const describing = source.describe(this.#setup).catch(asValue);
      const isPrompt = await within(PROBE_AFTER_MS, describing);
      if (!isPrompt) await Promise.race([describing, source.locate(this.#setup)]);

      const described = source.isFound ? source : await describing;
      this.#note(source, described);

      if (described instanceof NaradError) await this.#state.pause(pauseMs(this.#failures));
    }
  }

  async #pollOnly(turn: Turn): Promise<void> {
    const carried = this.#acks.takeForPoll(turn.source);
    if (carried.length === 0) this.#acks.expectPoll(false);

    // A poll with acks returns quickly. With a wait of 0 it would wait for an owner that hangs.
    await this.#start(await this.#poll(turn, carried.length > 0 ? 1 : LONG_POLL_MS, carried));
  }

  /** Asks the topics in order, without waiting. Returns whether one had jobs. */
  async #probe(turns: Turn[]): Promise<boolean> {
    for (const turn of turns) {
      const { source } = turn;
      const beganMs = performance.now();
      const waitMs = beganMs < source.hurryUntilMs ? 1 : 0;

      const leases = await this.#poll(turn, waitMs, this.#acks.takeForPoll(source));
      if (performance.now() > beganMs + SLOW_POLL_MS) source.hurryUntilMs = beganMs + HURRY_MS;
      if (leases.length === 0 && !this.#state.isStopping) continue;

      this.#schedule.charge(source, leases.length);
      this.#acks.sendQueued();
      await this.#start(leases);
      return true;
    }
    return false;
  }

  /** Waits at all topics if there is a slot for each, since a blocked loop gives nothing back. */
  async #idle(turns: Turn[]): Promise<void> {
    const state = this.#state;
    this.#acks.expectPoll(false);

    const hasRoom = state.freeSlots() >= turns.length;
    const waitMs = hasRoom ? LONG_POLL_MS : Math.max(SHORT_POLL_MS, 20 * turns.length);
    const sources = turns.map((turn) => turn.source);

    // A topic with a rate saves up too little for the next probe, so it gets the one poll.
    if (!hasRoom && this.#latest?.settings?.max_rate) sources.unshift(this.#latest);
    for (const source of sources.slice(0, hasRoom ? undefined : Math.min(state.freeSlots(), 1))) {
      if (!source.hasLongPoll) void this.#longPoll(source, waitMs);
    }

    const open = state.longPolls;
    await state.until(() => state.isStopping || state.longPolls < open, waitMs);
  }

  async #longPoll(source: Source, waitMs: number): Promise<void> {
    source.hasLongPoll = true;
    this.#state.longPolls += 1;

    try {
      await this.#start(await this.#poll({ source, room: 1, ahead: 0 }, waitMs, []));
    } catch (error) {
      // The next probe meets the same error, and ends the worker.
      asValue(error);
    }

    // A topic that fails at once must not be asked in a tight loop.
    if (source.isCutOff) await this.#state.pause(waitMs);
    source.hasLongPoll = false;
    this.#state.longPolls -= 1;
    this.#state.notify();
  }

  #poll(turn: Turn, waitMs: number, carried: Lease[]): Promise<Lease[]> {
    const { isDue } = turn.source.visits;
    return isDue ? this.#visit(turn, waitMs, carried) : this.#lease(turn, waitMs, carried);
  }

  async #visit(turn: Turn, waitMs: number, carried: Lease[]): Promise<Lease[]> {
    const { visits } = turn.source;
    const host = await visits.choose(this.#setup);
    if (!host) return await this.#lease(turn, waitMs, carried);

    this.#acks.sendApart(carried);
    return await this.#lease(turn, Math.min(waitMs, visits.waitMaxMs), [], host);
  }

  /** A topic that cannot be read for now counts as empty. */
  async #lease(turn: Turn, waitMs: number, carried: Lease[], host?: Endpoint): Promise<Lease[]> {
    const { source, room, ahead } = turn;
    const { cluster } = this.#setup;
    if (performance.now() > source.describedMs + SETTINGS_AGE_MS) {
      void source.describe(this.#setup).catch(asValue);
    }

    // Naming the time keeps a lowered setting from ending a lease before its extension.
    const visibilityMs = this.#setup.visibilityMs ?? source.settings?.visibility_ms ?? 0;
    let path = `${source.path}/leases?max=${room}&wait=${waitMs}ms`;
    path += `&${leaseQuery(visibilityMs, this.#setup)}`;
    if (ahead > 0 && visibilityMs >= AHEAD_VISIBILITY_MIN_MS) path += `&ahead=${ahead}`;

    let isAbandoned = false;
    const plan: Plan = {
      atSuspect: "fail",
      onSuspect: () => {
        isAbandoned = true;
      },
      onLateAnswer: (late) => void this.#leases.giveBack(leasesIn(late, source, visibilityMs)),
      to: host,
      trail: host ? undefined : source.pollTrail,
    };

    const acks = carried.map((lease) => lease.message.receipt_handle).join(",");
    const body = acks && JSON.stringify({ acks });
    const request = { method: "POST", path, expects: "leases", body, waitMs } as const;
    const answer = await cluster.send(request, plan).catch(asValue);

    const hasFailed = answer instanceof NaradError;
    this.#acks.answer(carried, hasFailed ? "" : String(answer.headers["narad-acks"] ?? ""));

    // Another node takes the next poll, so this is no outage.
    if (hasFailed && (isAbandoned || host)) return [];

    this.#note(source, answer);
    if (hasFailed) return [];

    source.visits.note(answer, host !== undefined);
    if (answer.lines.length > 0) this.#latest = source;
    return leasesIn(answer, source, visibilityMs);
  }

  /** Reports once when an outage begins, and once when it is over. Throws any other error. */
  #note(source: Source, answer: object): void {
    const hasFailed = answer instanceof NaradError;
    if (hasFailed && !isTransient(answer)) throw answer;

    if (hasFailed && !source.isCutOff) {
      this.#setup.log(`cannot consume ${source.name}, still trying: ${answer.message}`);
    } else if (!hasFailed && source.isCutOff) {
      this.#setup.log(`${source.name} can be consumed again`);
    }

    source.isCutOff = hasFailed;
    const isOutage = this.#setup.sources.every((other) => other.isCutOff || !other.isFound);
    this.#failures = hasFailed && (isOutage || !source.isFound) ? this.#failures + 1 : 0;
  }

  /** Returns when each lease has become a job, or is on its way back. */
  async #start(leases: Lease[]): Promise<void> {
    const state = this.#state;
    const isDecided = (): boolean => state.isStopping || state.freeSlots() > 0;
    if ((leases.at(-1)?.message.deliveries ?? 0) > 1) this.#setup.window.noteRetries();
    if (leases.length > 0) this.#acks.expectPoll(!state.isStopping);

    const room = state.freeSlots();
    let turnMs = performance.now();
    const endMs = turnMs + HOLD_MS;

    for (const [index, lease] of leases.entries()) {
      if (index >= room && performance.now() > turnMs + TURN_MS) {
        await nextTurn();
        turnMs = performance.now();
      }

      // Quick handlers have ended a moment later, which saves the timer.
      if (!isDecided()) await undefined;
      if (!isDecided()) await state.until(isDecided, endMs - performance.now());

      const isOverdue = state.freeSlots() === 0 || (index >= room && performance.now() > endMs);
      if (state.isStopping || isOverdue) {
        this.#setup.window.noteOverdue();
        return await this.#giveBack(leases.slice(index));
      }
      this.#run(lease);
    }
  }

  /** The next poll should find them, but need not wait for an owner that is away. */
  async #giveBack(leases: Lease[]): Promise<void> {
    void this.#leases.giveBack(leases);
    await this.#state.until(() => !this.#state.held.has(leases[0] as Lease), LONG_POLL_MS);
  }
}
