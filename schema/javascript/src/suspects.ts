// The nodes that new calls avoid. This is only a hint, so a false alarm costs just a detour.

import type { Endpoint } from "./endpoint.js";

const REASONS = {
  silent: "it does not answer",
  unreachable: "connections to it fail",
  not_serving: "it is starting or stopping",
  disk_full: "its disk is full",
  disk_stalled: "its disk has stalled",
};

export type Cause = keyof typeof REASONS;

/** Reads the header `Narad-Condition`. A condition of a later release is no cause. */
export function causeIn(condition: unknown): Cause | undefined {
  const isCause = typeof condition === "string" && Object.hasOwn(REASONS, condition);
  return isCause ? (condition as Cause) : undefined;
}

/**
 * A node is suspected under all of its addresses, but each address is cleared by its own probe.
 * Otherwise a working address would lead the calls back to a broken one, such as a stopped proxy.
 */
export class Suspects {
  readonly #causes = new Map<Endpoint, Cause>();
  readonly #reported = new Set<Endpoint>();

  get isEmpty(): boolean {
    return this.#causes.size === 0;
  }

  causeOf(endpoint: Endpoint): Cause | undefined {
    return this.#causes.get(endpoint);
  }

  /** Whether this node is a suspect at an address that should work. */
  hasNode(id: string): boolean {
    return [...this.#causes.keys()].some((suspect) => suspect.id === id && suspect.isExpected);
  }

  add(endpoint: Endpoint, cause: Cause, all: Endpoint[]): void {
    const isNew = !this.#causes.has(endpoint);
    this.#causes.set(endpoint, cause);
    if (!isNew || !endpoint.isExpected) return;

    for (const other of all) {
      if (other.name === endpoint.name) this.#causes.set(other, cause);
    }
  }

  delete(endpoint: Endpoint): void {
    this.#causes.delete(endpoint);
    this.#reported.delete(endpoint);
  }

  /** A line of the log for each node that has had none in this episode. */
  takeReports(): string[] {
    const reports: string[] = [];

    for (const [suspect, cause] of this.#causes) {
      if (!suspect.isExpected) continue;

      const isReported = [...this.#reported].some((other) => other.name === suspect.name);
      if (!isReported) reports.push(`avoiding ${suspect.name}: ${REASONS[cause]}`);
      this.#reported.add(suspect);
    }
    return reports;
  }
}
