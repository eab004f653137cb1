// Counts a topic's unfinished jobs, from its description.

import { checkNames } from "./checks.js";
import { NaradError } from "./errors.js";
import { callTopic, type Source } from "./source.js";
import type { Abortable, Counts } from "./types.js";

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

/** A node describes a partition that it cannot see with zeros, which would pass for no jobs. */
function checkAllKnown(partitions: PartitionLine[]): void {
  const missing = partitions.find(({ known, failure }) => !known || failure);
  if (!missing) return;

  const why = missing.failure || "it does not answer";
  const message = `${missing.owner} has not counted partition ${missing.index}: ${why}`;
  throw new NaradError("unavailable", message, "check that node, and repeat the call");
}

export async function counts(source: Source, options: Abortable): Promise<Counts> {
  checkNames("counts", options, ["signal"]);

  const request = { method: "GET", path: "", expects: "topic", signal: options.signal } as const;
  const answer = await callTopic(source, request);
  const { partitions, undispatched, settings } = answer.lines[0] as DescriptionLine;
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
