// Decides which of a queue's jobs share a request, and which requests may be open side by side.
//
// A lane has one batch under way, and its next takes all that waits. A node may hold a job until
// its owner answers if it has a dedup id or its topic is ordered, so those have a lane for each
// owner. Jobs without key and id have a lane that goes to the owners in turn, except behind a
// proxy. The rest shares one lane. So do jobs with automatic ids before their first send, which
// have no owner yet and are then given one that is believed to be healthy.
//
// A key changes its lane when its partition moves, and a lane goes on without a batch that is stuck
// at a suspect. Either could let a job overtake. So such a batch holds its keys: their later jobs
// are parked until it has ended. After each of these rare events all waiting jobs are placed anew.

import type { Trail } from "./cluster.js";
import type { Endpoint } from "./endpoint.js";
import type { Line } from "./outbox.js";
import type { Owners } from "./owners.js";
import type { Turn } from "./turns.js";

/** Within a node's 10,000 records and 4 MiB a call, even at three bytes a character. */
const REQUEST_MAX_LINES = 5_000;
const REQUEST_MAX_CHARS = 1 << 20;

/** Stands for the owner of the lane that takes turns. No node can have this name. */
export const IN_TURN = "(in turn)";

interface Lane extends Trail {
  /** Undefined for the shared lane. */
  owner: string | undefined;
  waiting: Line[];
  open: Batch | undefined;
  /** The requests in a row that have stored nothing. */
  failures: number;
}

export interface Batch {
  lane: Lane;
  lines: Line[];
  chars: number;
  holdsKeys: boolean;
  /** Its owner's address, if it goes straight there. */
  to?: Endpoint | undefined;
  /** The turn that its wait counts for, if one chose its owner. */
  turn?: Turn;
  /** The pause that a busy node has asked for. */
  retryAfterMs?: number;
}

export class Lanes {
  waitingChars = 0;
  /** Whether a job has had a key or an id since the lanes were last empty. */
  needsOwners = false;
  readonly #owners: Owners;
  readonly #takesTurns: boolean;
  readonly #lanes: Lane[] = [];
  readonly #open: Batch[] = [];
  #unplaced: Line[] = [];
  #parked: Line[] = [];
  #heldKeys: Set<string> | undefined;
  /** One job with a key and an id sends all keys by owner, so that each key has one lane. */
  #hasPinnedKeys = false;
  /** The version of the owners by which the jobs are placed; undefined to place them anew. */
  #version: number | undefined;

  constructor(owners: Owners, takesTurns: boolean) {
    this.#owners = owners;
    this.#takesTurns = takesTurns;
    this.#version = owners.version;
  }

  push(line: Line): void {
    this.#unplaced.push(line);
    this.waitingChars += line.text.length;
    this.needsOwners ||= line.key !== undefined || line.id !== undefined;

    if (line.key !== undefined && line.id !== undefined && !this.#hasPinnedKeys) {
      this.#hasPinnedKeys = true;
      this.#version = undefined;
    }
  }

  /** The next batch of each free lane. Each must be passed to `end`. */
  takeBatches(): Batch[] {
    if (this.#version !== this.#owners.version) this.#unplaceAll();

    for (const line of this.#unplaced) this.#place(line);
    this.#unplaced = [];

    const free = this.#lanes.filter((lane) => !lane.open && lane.waiting.length > 0);
    return free.map((lane) => this.#takeBatch(lane));
  }

  /** Lets the lane go on beside a batch that waits at a suspect. */
  bypass(batch: Batch): void {
    if (batch.lane.open === batch) batch.lane.open = undefined;
    this.#version = undefined;
  }

  /** The batch's jobs without a result return to their places. */
  end(batch: Batch): void {
    this.#open.splice(this.#open.indexOf(batch), 1);
    if (batch.lane.open === batch) batch.lane.open = undefined;

    const again = batch.lines.filter((line) => !line.result);
    for (const line of again) this.push(line);
    if (again.length > 0 || batch.holdsKeys) this.#version = undefined;

    if (this.waitingChars === 0 && this.#open.length === 0) {
      this.needsOwners = false;
      this.#hasPinnedKeys = false;
    }
  }

  #ownerOf({ key, id, mayRedraw }: Line): string | undefined {
    const owners = this.#owners;
    if (owners.nodes.length < 2 || mayRedraw) return undefined;

    // Behind a proxy all lanes take the same way, so they are worth their requests only in trouble.
    if (!this.#takesTurns && !owners.mayHoldUp) return undefined;

    if (key === undefined && id !== undefined) return owners.ownerOf(id);
    if (key === undefined) return this.#takesTurns ? IN_TURN : undefined;

    return this.#hasPinnedKeys || owners.layout?.ordered ? owners.ownerOf(key) : undefined;
  }

  #place(line: Line): void {
    if (line.result) {
      this.waitingChars -= line.text.length;
    } else if (line.key !== undefined && this.#heldKeys?.has(line.key.toString())) {
      this.#parked.push(line);
    } else {
      this.#laneOf(this.#ownerOf(line)).waiting.push(line);
    }
  }

  #laneOf(owner: string | undefined): Lane {
    for (const lane of this.#lanes) if (lane.owner === owner) return lane;

    const lane = { owner, waiting: [], open: undefined, failures: 0, failedAt: undefined };
    this.#lanes.push(lane);
    return lane;
  }

  #unplaceAll(): void {
    const placed = this.#lanes.map((lane) => lane.waiting.splice(0));
    this.#unplaced = this.#parked.concat(...placed, this.#unplaced);
    this.#unplaced.sort((first, second) => first.number - second.number);
    this.#parked = [];
    this.#version = this.#owners.version;

    this.#heldKeys = undefined;
    for (const batch of this.#open) this.#holdKeys(batch);
  }

  #holdKeys(batch: Batch): void {
    // Only a topic that is known to be unordered puts availability before order.
    const isBypassed = batch.lane.open !== batch;
    if (isBypassed && this.#owners.layout?.ordered === false) return;

    for (const line of batch.lines) {
      if (line.key === undefined) continue;
      if (!isBypassed && this.#ownerOf(line) === batch.lane.owner) continue;

      batch.holdsKeys = true;
      this.#heldKeys ??= new Set();
      this.#heldKeys.add(line.key.toString());
    }
  }

  #takeBatch(lane: Lane): Batch {
    let count = 0;
    let chars = 0;
    for (const line of lane.waiting) {
      const isFull = count === REQUEST_MAX_LINES || chars + line.text.length > REQUEST_MAX_CHARS;
      if (isFull && count > 0) break;

      count += 1;
      chars += line.text.length;
    }

    this.waitingChars -= chars;
    lane.open = { lane, lines: lane.waiting.splice(0, count), chars, holdsKeys: false };
    this.#open.push(lane.open);
    return lane.open;
  }
}
