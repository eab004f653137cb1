// Reads JSON without rounding its numbers.
//
// `JSON.parse` makes a double of each number. Here a larger integer becomes a BigInt, and any other
// number that a double would change is an error.

import { MARK, placeIn } from "./marks.js";
import { INTEGER, markNumbers } from "./numbers.js";

/** A node keeps 512 bytes of a reason, which should include the remedy. */
const SHOWN_MAX_CHARS = 40;

/** Returns text that is no JSON as it is. Throws if a number would change. */
export function readJson(text: string): unknown {
  let data: unknown;
  try {
    data = JSON.parse(text);
  } catch {
    return text;
  }

  const marked = markNumbers(text);
  return marked === text ? data : restore(JSON.parse(marked), "data");
}

function restore(value: unknown, place: string): unknown {
  if (typeof value === "string" && value.startsWith(MARK)) {
    return restoreNumber(value.slice(MARK.length), place);
  }
  if (typeof value !== "object" || value === null) return value;

  const fields = value as Record<string, unknown>;
  for (const key of Object.keys(fields)) {
    fields[key] = restore(fields[key], placeIn(fields, place, key));
  }
  return fields;
}

function restoreNumber(written: string, place: string): bigint {
  if (INTEGER.test(written)) return BigInt(written);

  const isLong = written.length > SHOWN_MAX_CHARS;
  const shown = isLong ? `${written.slice(0, SHOWN_MAX_CHARS)}...` : written;
  const fact = `${place} is ${shown}, which JavaScript would change to ${Number(written)}`;
  throw new RangeError(`${fact}; send it as a string, or parse job.bytes instead of job.data`);
}
