// Lists a topic's unfinished jobs without leases, page after page.

import { checkNames } from "./checks.js";
import type { Message } from "./codec.js";
import { describeUntil } from "./counts.js";
import { leftOut, NaradError } from "./errors.js";
import { callTopic, type Source } from "./source.js";
import { StoredJob } from "./stored.js";
import type { JobState, JobsOptions, ListedJob, Unreached } from "./types.js";

/** The most that a node gives. It also ends a page at 4 MiB. */
const PAGE_JOBS = 1_000;
const NODE_STATES = new Map<JobState | undefined, string>([
  [undefined, "any"],
  ["ready", "ready"],
  ["inFlight", "in_flight"],
  ["delayed", "delayed"],
]);

interface JobLine extends Message {
  state: "ready" | "in_flight" | "delayed";
  reason?: string;
  detail?: string;
}

interface PageLine {
  jobs: JobLine[];
  next_page_token: string;
  skipped: number;
  unreached: Unreached[];
}

class UnfinishedJob<Data> extends StoredJob<Data> implements ListedJob<Data> {
  readonly state: JobState;
  readonly deliveries: number;
  readonly reason: string | undefined;
  readonly detail: string | undefined;

  constructor(line: JobLine) {
    super(line);
    this.state = line.state === "in_flight" ? "inFlight" : line.state;
    this.deliveries = line.deliveries ?? 0;
    this.reason = line.reason;
    this.detail = line.detail;
  }
}

async function* pages(source: Source, { state, signal }: JobsOptions): AsyncGenerator<PageLine> {
  const query = `state=${NODE_STATES.get(state)}&max=${PAGE_JOBS}`;
  let token = "";

  do {
    const path = `/jobs?${query}&page_token=${encodeURIComponent(token)}`;
    const answer = await callTopic(source, { method: "GET", path, expects: "jobs", signal });
    const page = answer.lines[0] as PageLine;

    yield page;
    token = page.next_page_token;
  } while (token);
}

function checkComplete(unreached: Unreached[], damaged: number): void {
  if (unreached.length > 0) {
    const message = `the listing is incomplete, since ${leftOut(unreached)}`;
    throw new NaradError("unavailable", message, "repeat it later");
  }
  if (damaged > 0) {
    const message = `the listing lacks jobs whose records are damaged: ${damaged}`;
    throw new NaradError("incomplete", message, "all others were listed; see the owners' logs");
  }
}

export async function* listJobs<Data>(
  source: Source,
  options: JobsOptions,
): AsyncGenerator<ListedJob<Data>, void, undefined> {
  checkNames("jobs", options, ["state", "signal"]);
  if (!NODE_STATES.has(options.state)) {
    throw new TypeError("state is ready, inFlight or delayed; list a dead-letter topic for failed");
  }

  // A confirmed job can still be in an ingress WAL, as during a move, where no listing sees it.
  await describeUntil(source, options.signal, ({ undispatched }) => undispatched === 0);

  const unreached = new Map<string, Unreached>();
  let damaged = 0;
  for await (const page of pages(source, options)) {
    for (const missed of page.unreached) unreached.set(missed.node, missed);
    damaged += page.skipped;

    for (const line of page.jobs) {
      options.signal?.throwIfAborted();
      yield new UnfinishedJob<Data>(line);
    }
  }

  // This comes last, so that one dead node or damaged record does not hide all the other jobs.
  checkComplete([...unreached.values()], damaged);
}
