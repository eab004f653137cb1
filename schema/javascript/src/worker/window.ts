// Decides how many jobs a worker fetches beyond its slots. Rust's and Python's are the same.

/** The work that a window holds. */
const WORK_MS = 10;
/** The rate is measured over so much busy time. */
const MEMORY_MS = 100;
/** The jobs that must succeed before a window opens, since a few quick ones prove little. */
const PROOF_JOBS = 32;
/** The polls without a window after retries have queued up, since only free slots take those. */
const RETRY_POLLS = 64;

export class Window {
  readonly #slots: number;
  readonly #most: number;
  /** It bounds the window and grows with each job, so the window doubles with each poll. */
  #credit = -PROOF_JOBS;
  #jobs = 0;
  /** The time in which at least one of those jobs ran. */
  #busyMs = 0;
  #lastEndMs = 0;

  constructor(slots: number, most: number) {
    this.#slots = slots;
    this.#most = most;
  }

  size(): number {
    const finished = (this.#jobs * WORK_MS) / Math.max(this.#busyMs, Number.MIN_VALUE);

    // Below that a job takes over 20 ms, beside which a round trip hardly counts.
    if (finished < this.#slots / 2) return 0;
    return Math.floor(Math.min(finished, Math.max(this.#credit, 0)));
  }

  noteSuccess(beganMs: number, endedMs: number): void {
    this.#credit = Math.min(this.#credit + 1, this.#most);
    this.#jobs += 1;
    this.#busyMs += Math.max(endedMs - Math.max(beganMs, this.#lastEndMs), 0);
    this.#lastEndMs = endedMs;

    if (this.#busyMs > MEMORY_MS) {
      this.#jobs *= MEMORY_MS / this.#busyMs;
      this.#busyMs = MEMORY_MS;
    }
  }

  /** Jobs have gone back, since no slot came free in time. */
  noteOverdue(): void {
    this.#credit = Math.min(this.#credit, -PROOF_JOBS);
    this.#jobs = 0;
    this.#busyMs = 0;
  }

  /** An answer has ended with a retry, so more may wait. */
  noteRetries(): void {
    this.#credit = -RETRY_POLLS * this.#slots;
  }
}
