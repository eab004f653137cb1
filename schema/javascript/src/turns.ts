// Decides which owner takes the next jobs without key and id. It reads no clock.
//
// Owners are compared by their latest turns, at the moment when a new turn begins. So the quickest
// is never skipped, and none is skipped any longer once the others have become as slow.

/** What an owner gets for each of its partitions in one round: enough for large writes. */
const TURN_CHARS = 1 << 20;
/** A turn also ends after this much waiting, since a MiB of small jobs can take many minutes. */
const TURN_WAIT_MS = 1_000;
/** Healthy owners differ by less than this factor. */
const SLOW_FACTOR = 5;
/** Quicker calls never count as slow: distance alone can make them differ many times. */
const SLOW_CALL_MS = 20;
/** A slow owner is skipped for so many times its turn's wait, so it costs a tenth of the time. */
const SKIP_FACTOR = 10;
/** A refusal can come without any wait, and its cause needs time to pass. */
const SKIP_MIN_MS = 1_000;
/** An owner that has recovered should not stay idle for long. */
const SKIP_MAX_MS = 30_000;

export interface Turn {
  owner: string | undefined;
  chars: number;
  calls: number;
  waitedMs: number;
  answeredMs: number;
  hasFailed: boolean;
}

export class Turns {
  #at: number;
  #current = turnOf(undefined);
  /** By owner, the turn of its last answer. */
  readonly #latest = new Map<string | undefined, Turn>();

  constructor(at: number) {
    this.#at = at;
  }

  /** The turn that a batch belongs to. `owners` has an entry for each partition. */
  take(owners: string[], chars: number, nowMs: number): Turn {
    const last = this.#current;
    const isFull = last.chars + chars > TURN_CHARS;
    const isOver = isFull || last.waitedMs >= TURN_WAIT_MS || last.hasFailed;
    if (isOver) this.#at += 1;

    if (isOver || owners[this.#at % owners.length] !== last.owner) {
      const skipped = this.skipped(owners, nowMs);
      while (skipped.has(owners[this.#at % owners.length])) this.#at += 1;
      this.#current = turnOf(owners[this.#at % owners.length]);
    }

    this.#current.chars += chars;
    return this.#current;
  }

  /** A call has ended, possibly after its turn. */
  note(turn: Turn, beganMs: number, nowMs: number, hasFailed: boolean): void {
    turn.calls += 1;
    turn.waitedMs += nowMs - beganMs;
    turn.answeredMs = nowMs;
    turn.hasFailed ||= hasFailed;
    this.#latest.set(turn.owner, turn);
  }

  /** Automatic ids choose their owners by chance, so each of their calls counts as a turn. */
  noteDrawn(owner: string, beganMs: number, nowMs: number): void {
    this.note(turnOf(owner), beganMs, nowMs, false);
  }

  /** Never all of them. An owner that has had no turn counts as quick. */
  skipped(owners: string[], nowMs: number): Set<string | undefined> {
    const turns = [...new Set(owners)].map((owner) => this.#latest.get(owner) ?? turnOf(owner));
    const slowMs = Math.max(SLOW_FACTOR * Math.min(...turns.map(meanCallMs)), SLOW_CALL_MS);

    const slow = turns.filter((turn) => meanCallMs(turn) > slowMs && isRecent(turn, nowMs));
    return new Set(slow.map((turn) => turn.owner));
  }
}

function turnOf(owner: string | undefined): Turn {
  return { owner, chars: 0, calls: 0, waitedMs: 0, answeredMs: 0, hasFailed: false };
}

function meanCallMs(turn: Turn): number {
  return turn.hasFailed ? Infinity : turn.waitedMs / Math.max(turn.calls, 1);
}

function isRecent(turn: Turn, nowMs: number): boolean {
  const skipMs = Math.min(Math.max(SKIP_FACTOR * turn.waitedMs, SKIP_MIN_MS), SKIP_MAX_MS);
  return nowMs < turn.answeredMs + skipMs;
}
