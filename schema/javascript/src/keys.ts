// The listing and the purge of keys, to and from the JSON of a node.

import { isUint8Array } from "node:util/types";
import { decodeKey, type Keyed } from "./codec.js";
import { leftOut, mayHaveHappened, NaradError, UnsentError } from "./errors.js";
import type { KeyJobs, Keys, Unreached } from "./types.js";

/** A request's head has at most 8 KiB. A longer key goes in the body, which needs 0.22.0. */
export const URL_KEY_MAX_CHARS = 7_000;

/** How long a node may wait for the others during a purge. */
export const PURGE_WAIT_MS = 15_000;

interface KeyLine extends Keyed {
  partition: number;
  ready: number;
  in_flight: number;
  delayed: number;
  oldest_ready_ms: number;
}

export interface KeysLine {
  keys: KeyLine[];
  unindexed: number;
  unreached: Unreached[];
}

export interface PurgedLine {
  records: number;
  unreached: Unreached[];
}

export function checkKey(key: string | Uint8Array): string | Uint8Array {
  if ((typeof key === "string" || isUint8Array(key)) && key.length > 0) return key;

  throw new TypeError("key must be text or bytes, and cannot be empty");
}

export function keyBody(key: string | Uint8Array): string {
  return JSON.stringify({ key: Buffer.from(key).toString("base64"), key_encoding: "base64" });
}

function decodeRow(line: KeyLine): KeyJobs {
  return {
    key: decodeKey(line),
    partition: line.partition,
    ready: line.ready,
    inFlight: line.in_flight,
    delayed: line.delayed,
    oldestReadyMs: line.oldest_ready_ms,
  };
}

export function decodeKeys({ keys, unindexed, unreached }: KeysLine): Keys {
  return { keys: keys.map(decodeRow), unindexed, unreached };
}

/** Only a dry run succeeds without a node. Its count would pass for that of all jobs. */
export function decodePurged({ records, unreached }: PurgedLine): number {
  if (unreached.length === 0) return records;

  const message = `the count is ${records}, but ${leftOut(unreached)}`;
  throw new NaradError("unavailable", message, "repeat it later");
}

export function mayHavePurged(error: NaradError): boolean {
  // A purge that has missed a node fails in this way, after the others have done their part.
  const mayBePartial = error.code === "unavailable" && !(error instanceof UnsentError);
  return mayBePartial || mayHaveHappened(error);
}
