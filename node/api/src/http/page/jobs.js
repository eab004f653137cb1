// Reads a topic's records from the node, without taking a lease. It shows nothing.

import { getJson, lines, topicPath } from "./parts.js";

export const RECORDS_MAX = 20;
// The node's lists of jobs, with the states that each holds. It lists ready, blocked and spent records together.
export const LISTS = {
  waiting: { ready: "ready", blocked: "blocked", spent: "spent" },
  in_flight: { inFlight: "in flight" },
  delayed: { delayed: "delayed" },
};
export const statesOf = (list) => (list === "any" ? { unfinished: "unfinished" } : LISTS[list]);

export async function jobs(name, list, query) {
  const given = Object.entries({ state: list, ...query }).filter(([, value]) => value !== "");
  const page = await getJson(`${topicPath(name)}/jobs?${new URLSearchParams(given)}`);

  const listOf = ({ state }) => (state === "ready" ? "waiting" : state);
  const records = page.jobs.map((job) => ({ ...job, state: listOf(job) }));
  return { records, unreached: page.unreached, next: page.next_page_token, scanned: page.scanned, skipped: page.skipped };
}

// The unfinished ones of at most RECORDS_MAX offsets.
async function jobsBetween(name, partition, first, last) {
  const pages = [];
  for (const list of Object.keys(LISTS)) {
    let token = `${partition}:${first}`;
    for (let calls = 0; token && calls < RECORDS_MAX; calls += 1) {
      const page = await jobs(name, list, { partition, page_token: token, max: Math.min(RECORDS_MAX, last - first + 1) });
      pages.push(page);
      token = page.records.at(-1)?.offset < last && page.next;
    }
  }
  return { records: pages.flatMap((page) => page.records).filter((job) => job.offset <= last), unreached: pages[0].unreached };
}

export async function oneJob(name, { partition, offset }) {
  const { records, unreached } = await jobsBetween(name, partition, Number(offset), Number(offset));
  return { records: records.slice(-1), unreached, none: `Record ${offset} of partition ${partition} is not among the unfinished ones now.` };
}

export const isAt = ({ partition, offset }) => (job) => job.partition === Number(partition) && job.offset === Number(offset);

// An answer ends at 4 MiB, so large records take another try nearer the end.
async function tailOf(name, { index, start, hwm }) {
  let records = [];
  for (const most of [RECORDS_MAX, 3]) {
    records = await lines("GET", `${topicPath(name)}/records?partition=${index}&offset=${Math.max(start, hwm - most)}&max=${most}`);
    if (records.at(-1)?.offset >= hwm - 1) break;
  }
  return records;
}

export async function tail(name, partitions, isOutdated) {
  let records = [];
  for (const partition of partitions.filter((one) => one.hwm > one.start && !one.failure)) {
    if (isOutdated()) break;
    records.push(...await tailOf(name, partition));
    records = records.sort((a, b) => b.timestamp_ms - a.timestamp_ms || b.offset - a.offset).slice(0, RECORDS_MAX);
  }

  // The log does not say which records are unfinished, and only those have actions.
  let remark = "Finished records have no actions.";
  for (const { index, frontier } of partitions) {
    const offsets = records.filter((one) => one.partition === index && one.offset >= frontier).map((one) => one.offset);
    if (!offsets.length || isOutdated()) continue;
    const found = await jobsBetween(name, index, Math.min(...offsets), Math.max(...offsets)).catch(() => null);
    if (!found || found.unreached.length) remark = "The states of some could not be read, so they have no actions.";
    records = records.map((record) => found?.records.findLast(isAt(record)) ?? record);
  }
  return { records, unreached: [], remark, none: "No records to show." };
}
