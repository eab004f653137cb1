// Reads a topic's records from the node, without taking a lease. It shows nothing.

import { getJson, topicPath } from "./parts.js";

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
export async function jobsBetween(name, partition, first, last) {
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
  const verdict = unreached.length ? "cannot be read now" : "is not among the unfinished ones now";
  return { records: records.slice(-1), unreached, none: `Record ${offset} of partition ${partition} ${verdict}.` };
}

export const isAt = ({ partition, offset }) => (job) => job.partition === Number(partition) && job.offset === Number(offset);
