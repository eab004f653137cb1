// Reads the last stored records of a topic, by merging its partitions from their ends. It shows nothing.
// Each request reads one record, since twenty of each partition could be 20 MiB.

import { isUnavailable } from "./figures.js";
import { RECORDS_MAX, isAt, jobsBetween } from "./jobs.js";
import { count, lines, listed, present, topicPath } from "./parts.js";

// Each partition costs a request.
const PARTITIONS_MAX = 1_000;
// A browser has six connections to a node, and the refresh needs some.
const READS_AT_ONCE = 4;

const newestFirst = (a, b) => b.timestamp_ms - a.timestamp_ms || b.offset - a.offset;

class Reader {
  // Partitions of which a record was damaged, or deleted since they were described.
  withGaps = new Set();
  // The failures by partition.
  failures = new Map();

  constructor(name, isOutdated) {
    this.name = name;
    this.isOutdated = isOutdated;
  }

  // The last record before `end`, among the partition's last RECORDS_MAX offsets.
  async before({ index, start, hwm }, end) {
    const first = Math.max(start, hwm - RECORDS_MAX);
    for (let offset = end - 1; offset >= first && !this.isOutdated(); offset -= 1) {
      try {
        const [record] = await lines("GET", `${topicPath(this.name)}/records?partition=${index}&offset=${offset}&max=1`);
        // Compaction leaves gaps, and the answer is then a later record.
        if (record?.offset === offset) return record;
      } catch (failure) {
        if (failure.code === "gone") {
          this.withGaps.add(index);
        } else if (failure.code && failure.status >= 500) {
          this.failures.set(index, failure);
          return null;
        } else {
          throw failure;
        }
      }
    }
    return null;
  }

  // The last record of each partition, as far as it is among the newest.
  async lastOfEach(partitions) {
    const unread = partitions.values();
    let newest = [];
    const work = async () => {
      for (const partition of unread) {
        const record = await this.before(partition, partition.hwm);
        if (record) newest = [...newest, record].sort(newestFirst).slice(0, RECORDS_MAX);
      }
    };
    await Promise.all(Array.from({ length: READS_AT_ONCE }, work));
    return newest;
  }

  async merged(partitions) {
    const records = [];
    let heads = await this.lastOfEach(partitions);
    while (heads.length) {
      const [newest, ...others] = heads;
      records.push(newest);
      if (records.length === RECORDS_MAX) break;

      const next = await this.before(partitions.find((one) => one.index === newest.partition), newest.offset);
      heads = present([next, others]).sort(newestFirst);
    }
    return records;
  }
}

// The log does not say which records are unfinished, and only those have actions.
async function withStates(name, partitions, stored, isOutdated) {
  let records = stored;
  let isWhole = true;
  for (const { index, frontier } of partitions) {
    const offsets = records.filter((one) => one.partition === index && one.offset >= frontier).map((one) => one.offset);
    if (!offsets.length || isOutdated()) continue;

    const found = await jobsBetween(name, index, Math.min(...offsets), Math.max(...offsets)).catch(() => null);
    isWhole &&= Boolean(found) && !found.unreached.length;
    records = records.map((record) => found?.records.findLast(isAt(record)) ?? record);
  }
  return { records, isWhole };
}

export async function tail(name, partitions, isOutdated) {
  const unavailable = partitions.filter(isUnavailable).map((one) => one.index);
  const filled = partitions.filter((one) => !isUnavailable(one) && one.hwm > one.start);
  const read = filled.slice(0, PARTITIONS_MAX);

  const reader = new Reader(name, isOutdated);
  const { records, isWhole } = await withStates(name, read, await reader.merged(read), isOutdated);

  const missing = [...unavailable, ...reader.failures.keys()];
  const warnings = present([
    missing.length && `The records of ${listed("partition", missing)} cannot be read now, and may be newer.`,
    reader.withGaps.size && `Some of the last records of ${listed("partition", [...reader.withGaps])} are damaged, or were deleted just now.`,
    filled.length > read.length && `Only the first ${count(read.length)} of the ${count(filled.length)} partitions with records were read. Enter a number to see another.`,
    !isWhole && "The states of some records could not be read, so they have no actions.",
  ]);
  return {
    records,
    unreached: [],
    warnings,
    isPartial: missing.length > 0 || !isWhole,
    remark: "Finished records have no actions.",
    none: warnings.length ? "No record could be read." : "No records to show.",
  };
}
