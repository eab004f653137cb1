// Schedules, to and from the JSON of a node.

import { checkNames, checkWhole } from "./checks.js";
import { jobFields, type Payload, setData } from "./codec.js";
import type { Schedule, ScheduleOptions } from "./types.js";

const OPTIONS = ["data", "cron", "zone", "everyMs", "maxLateMs", "key", "headers", "dedupId"];

export interface ScheduleLine {
  name: string;
  cron: string | null;
  zone: string | null;
  every_ms: number | null;
  max_late_ms: number | null;
  paused: boolean;
  job: Payload | null;
  next_runs_ms: number[];
  pending_run_ms: number | null;
  last_run_ms: number | null;
  runs: number;
  skipped: number;
  problem: string | null;
}

// JSON would turn NaN into null, which a node takes for none.
function optionalMs(name: string, ms: number | undefined): number | undefined {
  return ms === undefined ? ms : checkWhole(name, ms, 1_000, Number.MAX_SAFE_INTEGER);
}

export function encodeSchedule(options: ScheduleOptions<unknown>): string {
  checkNames("setSchedule", options, OPTIONS);

  return JSON.stringify({
    ...jobFields(options.data, options, options.dedupId),
    cron: options.cron,
    zone: options.zone,
    every_ms: optionalMs("everyMs", options.everyMs),
    max_late_ms: optionalMs("maxLateMs", options.maxLateMs),
  });
}

function optionalDate(ms: number | null): Date | undefined {
  return ms === null ? undefined : new Date(ms);
}

export function decodeSchedule<Data>(line: ScheduleLine): Schedule<Data> {
  const schedule: Schedule<Data> = {
    name: line.name,
    cron: line.cron ?? undefined,
    zone: line.zone ?? undefined,
    everyMs: line.every_ms ?? undefined,
    maxLateMs: line.max_late_ms ?? undefined,
    paused: line.paused,
    data: undefined,
    nextRuns: line.next_runs_ms.map((ms) => new Date(ms)),
    pendingRun: optionalDate(line.pending_run_ms),
    lastRun: optionalDate(line.last_run_ms),
    runs: line.runs,
    skipped: line.skipped,
    problem: line.problem ?? undefined,
  };

  if (line.job) setData(schedule, line.job);
  return schedule;
}
