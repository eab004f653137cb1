// Counts a topic's unfinished jobs, from its description.

import { setTimeout as sleep } from "node:timers/promises";
import { checkNames } from "./checks.js";
import { pauseMs } from "./cluster.js";
import { NaradError } from "./errors.js";
import { callTopic, type Source } from "./source.js";
import type { Abortable, Counts } from "./types.js";

/** The pauses add up to about a second, so a call does not wait for a dead owner. */
const LOOKS_AGAIN_MAX = 8;
/** With an owner that hangs, each look takes seconds. */
const LOOKING_MAX_MS = 5_000;

interface PartitionLine {
  index: number;
  owner: string;
  known: boolean;
  failure: string;
  hwm: number;
  frontier: number;
  acked_ahead: number;
  in_flight: number;
  delayed: number;
  scheduled: number;
  blocked: number;
  spent: number;
}

interface DescriptionLine {
  partitions: PartitionLine[];
  undispatched: number;
  settings: { paused: boolean };
}

function readyIn(line: PartitionLine): number {
  const unfinished = line.hwm - line.frontier - line.acked_ahead;
  return Math.max(0, unfinished - line.in_flight - line.delayed - line.blocked - line.spent);
}

const isUncounted = ({ known, failure }: PartitionLine): boolean => !known || Boolean(failure);

async function describe(source: Source, signal: AbortSignal | undefined): Promise<DescriptionLine> {
  const answer = await callTopic(source, { method: "GET", path: "", expects: "topic", signal });
  return answer.lines[0] as DescriptionLine;
}

/** Describes the topic again, for a short time, until `isFinal`. Returns the last description. */
export async function describeUntil(
  source: Source,
  signal: AbortSignal | undefined,
  isFinal: (description: DescriptionLine) => boolean,
): Promise<DescriptionLine> {
  const endMs = performance.now() + LOOKING_MAX_MS;
  let description = await describe(source, signal);
  for (let looks = 0; looks < LOOKS_AGAIN_MAX && !isFinal(description); looks++) {
    if (performance.now() > endMs) break;
    await sleep(pauseMs(looks));
    description = await describe(source, signal);
  }
  return description;
}

/** A node describes a partition that it cannot see with zeros, which would pass for no jobs. */
function checkAllKnown(partitions: PartitionLine[]): void {
  const missing = partitions.find(isUncounted);
  if (!missing) return;

  const why = missing.failure || "it has not answered in time";
  const message = `${missing.owner} has not counted partition ${missing.index}: ${why}`;
  throw new NaradError("unavailable", message, "check that node, and repeat the call");
}

export async function counts(source: Source, options: Abortable): Promise<Counts> {
  checkNames("counts", options, ["signal"]);

  // A busy owner can miss the short time that a node waits for its figures.
  const isWhole = (described: DescriptionLine): boolean => !described.partitions.some(isUncounted);
  const { partitions, undispatched, settings } = await describeUntil(
    source,
    options.signal,
    isWhole,
  );
  checkAllKnown(partitions);

  const sum = (figure: (line: PartitionLine) => number): number =>
    partitions.reduce((total, line) => total + figure(line), 0);
  return {
    ready: sum(readyIn),
    inFlight: sum((line) => line.in_flight),
    delayed: sum((line) => line.delayed),
    retrying: sum((line) => line.delayed - line.scheduled),
    blocked: sum((line) => line.blocked),
    spent: sum((line) => line.spent),
    undispatched,
    paused: settings.paused,
  };
}
