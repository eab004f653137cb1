// Looks into what a handler has thrown: the errors of an `AggregateError`, and causes.

import { Postpone, Reject, Retry } from "../errors.js";

/** A program can make up causes without end. */
const ERRORS_MAX = 100_000;

/** What a handler throws to choose its job's outcome. */
export type Wish = Postpone | Reject | Retry;

function isWish(error: unknown): error is Wish {
  return error instanceof Postpone || error instanceof Reject || error instanceof Retry;
}

/** The errors directly inside one. Real errors come first, since they say what went wrong. */
export function membersOf(error: unknown): unknown[] {
  if (error instanceof AggregateError && error.errors.length > 0) {
    const rank = (member: unknown): number =>
      Number(isWish(member)) + Number(member instanceof Postpone);
    return [...error.errors].sort((first, second) => rank(first) - rank(second));
  }

  return error instanceof Error && error.cause !== undefined ? [error.cause] : [];
}

/** The errors with nothing inside. A wish is one, whatever its cause. */
function leavesOf(thrown: unknown): unknown[] {
  const leaves = [];

  // A set's loop also visits what is added meanwhile, and nothing twice.
  const errors = new Set([thrown]);
  for (const error of errors) {
    if (errors.size > ERRORS_MAX) return [];

    const members = isWish(error) ? [] : membersOf(error);
    if (members.length === 0) leaves.push(error);
    for (const member of members) errors.add(member);
  }
  return leaves;
}

/**
 * Only `Postpone`s or only `Retry`s stand for the longest, and only `Reject`s for the first. Any
 * other mix is an ordinary failure, which neither loses the job nor repeats it uncounted.
 */
export function wishOf(thrown: unknown): Wish | undefined {
  try {
    const leaves = leavesOf(thrown);
    if (leaves.every((leaf) => leaf instanceof Reject)) return leaves[0];
    if (leaves.every((leaf) => leaf instanceof Postpone)) return longest(leaves);
    if (leaves.every((leaf) => leaf instanceof Retry)) return longest(leaves);
  } catch {
    // A getter of the error has thrown too.
  }
  return undefined;
}

function longest(wishes: (Postpone | Retry)[]): Wish {
  return wishes.reduce((best, wish) => ((wish.delayMs ?? 0) > (best.delayMs ?? 0) ? wish : best));
}
