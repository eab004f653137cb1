// Reads a partition's records without leases, page after page.

import { checkNames, checkWhole } from "./checks.js";
import type { Message } from "./codec.js";
import { GapError, NaradError } from "./errors.js";
import { callTopic, type Source } from "./source.js";
import { StoredJob } from "./stored.js";
import type { Replayed, ReplayOptions } from "./types.js";

/** A node also ends a page at 4 MiB. */
const PAGE_RECORDS = 2_000;
/** How long a node holds a follower's request: below the idle timeouts of load balancers. */
const WAIT_MS = 20_000;

interface Page {
  messages: Message[];
  nextOffset: number;
  logStart: number;
  logEnd: number;
  /** An owner of 0.21.0 does not name it. */
  topicId: string | undefined;
}

function checkOffset(name: string, offset: number): number {
  return checkWhole(name, offset, 0, Number.MAX_SAFE_INTEGER);
}

function checkFromTime(fromTime: Date | undefined): number {
  if (fromTime === undefined) return 0;
  if (fromTime instanceof Date && fromTime.getTime() >= 0) return fromTime.getTime();
  throw new TypeError("fromTime must be a valid Date, from 1970 on");
}

async function readPage(
  source: Source,
  query: string,
  waitMs: number,
  signal: AbortSignal | undefined,
): Promise<Page> {
  const wait = waitMs > 0 ? `&wait=${waitMs}ms` : "";
  const path = `/records?${query}&max=${PAGE_RECORDS}${wait}`;
  const request = { method: "GET", path, expects: "records", waitMs, signal } as const;

  const { endpoint, headers, lines } = await callTopic(source, request);
  signal?.throwIfAborted();

  // Such a node would also pass over gaps without a word.
  if (headers["narad-next-offset"] === undefined) {
    const message = `${endpoint.name} is too old, since a replay needs 0.22.0 or later`;
    throw new NaradError("tooOld", message, "upgrade all nodes");
  }
  return {
    messages: lines as Message[],
    nextOffset: Number(headers["narad-next-offset"]),
    logStart: Number(headers["narad-start-offset"]),
    logEnd: Number(headers["narad-end-offset"]),
    topicId: headers["narad-topic-id"]?.toString(),
  };
}

export async function* replay<Data>(
  source: Source,
  partition: number,
  options: ReplayOptions,
): AsyncGenerator<Replayed<Data>, void, undefined> {
  checkNames("replay", options, ["from", "to", "fromTime", "follow", "signal"]);
  checkWhole("partition", partition, 0, 2 ** 32 - 1);
  const { follow = false, signal } = options;
  if (typeof follow !== "boolean") throw new TypeError("follow must be true or false");
  const fromTimeMs = checkFromTime(options.fromTime);
  let position = checkOffset("from", options.from ?? 0);
  let end = checkOffset("to", options.to ?? Number.MAX_SAFE_INTEGER);
  let topicId: string | undefined;

  for (let isFirst = true; position < end; isFirst = false) {
    signal?.throwIfAborted();

    // The time finds the first record. Later ones may be older again, and are left out below.
    const time = isFirst && fromTimeMs > 0 ? new Date(fromTimeMs).toISOString() : undefined;
    const query = `partition=${partition}&offset=${position}${time ? `&from_time=${time}` : ""}`;
    const page = await readPage(source, query, follow && !isFirst ? WAIT_MS : 0, signal);

    topicId ??= page.topicId;
    if ((page.topicId ?? topicId) !== topicId) {
      throw new GapError("the topic was deleted and created again", page.logStart);
    }

    // The node reports every other deleted offset, but takes 0 for the oldest record.
    if (!isFirst && position === 0 && page.logStart > 0) {
      throw new GapError(`offsets 0 to ${page.logStart - 1} are deleted`, page.logStart);
    }

    // A follower would miss the records that fill the log up to its position. Another replay must
    // find the log as long as it was.
    const neededEnd = follow ? position : isFirst ? 0 : end;
    if (page.logEnd < neededEnd) {
      const message = `the log ends at ${page.logEnd}, before offset ${neededEnd}`;
      throw new GapError(message, Math.min(position, page.logEnd));
    }
    if (!follow) end = Math.min(end, page.logEnd);

    for (const message of page.messages) {
      if (message.offset >= end) return;
      if (message.timestamp_ms >= fromTimeMs) yield new StoredJob<Data>(message);
      signal?.throwIfAborted();
    }
    position = page.nextOffset;
  }
}
