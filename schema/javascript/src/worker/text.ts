// The words of reasons and of the log.

import { Reject, Retry } from "../errors.js";
import { membersOf } from "./thrown.js";

/** What a node keeps of a reason. */
const REASON_MAX_BYTES = 512;
/** Causes can form a circle. */
const CAUSES_MAX = 8;
/** A terminal's colours, its strings such as links, and its other sequences. */
// biome-ignore lint/suspicious/noControlCharactersInRegex: it is there to find them.
const ESCAPES = /\x1b(?:\[[ -?]*[@-~]?|[\]PX^_][^\x07\x1b]*\x07?|[ -/]*[0-~]?)/g;

export function plainLine(text: string): string {
  const uncoloured = text.replace(ESCAPES, "");
  return uncoloured.replace(/\p{Cc}/gu, " ").trim();
}

/** An object's other fields are left out: a failed request, for example, holds its secrets. */
function describeValue(value: unknown): string {
  if (Object(value) !== value) return String(value);

  const { message } = value as { message?: unknown };
  return typeof message === "string" ? message : "an object without a message; throw an Error";
}

function describe(error: unknown, depth: number): string {
  if (!(error instanceof Error)) return describeValue(error);

  const isPlain = error.name === "Error" || error instanceof Retry || error instanceof Reject;
  const own = [isPlain ? "" : error.name, error.message].filter(Boolean).join(": ");

  // `fetch failed` says why only in its cause, and a refused connection in its list of errors.
  const [cause] = membersOf(error);
  if (cause === undefined || depth === CAUSES_MAX) return own || error.name;
  return `${own}: ${describe(cause, depth + 1)}`;
}

/** One line of plain text, whatever was thrown. */
export function reasonOf(error: unknown): string {
  let text = "the handler threw something unreadable";
  try {
    text = describe(error, 0);
  } catch {
    // A getter of the error has thrown too.
  }

  return cut(plainLine(text), REASON_MAX_BYTES);
}

/** Whole characters. Encoding also replaces half a surrogate pair, which no node would take. */
export function cut(text: string, maxBytes: number): string {
  const bytes = Buffer.from(text.slice(0, maxBytes)).subarray(0, maxBytes);
  return bytes.toString().replace(/\ufffd$/, "");
}

export function formatDuration(ms: number): string {
  const parts = {
    h: Math.floor(ms / 3_600_000),
    m: Math.floor(ms / 60_000) % 60,
    s: Math.floor(ms / 1_000) % 60,
    ms: ms % 1_000,
  };

  const shown = Object.entries(parts).filter(([, count]) => count > 0);
  return shown.map(([unit, count]) => `${count}${unit}`).join(" ");
}

function callsOf(error: unknown): string[] {
  try {
    const isExpected = error instanceof Retry || error instanceof Reject;
    const stack = error instanceof Error && !isExpected ? String(error.stack) : "";
    return stack.split("\n").filter((line) => line.startsWith("    at "));
  } catch {
    // A getter of the error has thrown too.
    return [];
  }
}

/** Adds the calls that led to an unexpected error. */
export function logToStandardError(message: string, error?: unknown): void {
  const calls = callsOf(error);
  const lines = [`narad: ${plainLine(message)}`, ...calls.map((call) => `    ${plainLine(call)}`)];
  console.error("%s", lines.join("\n"));
}
