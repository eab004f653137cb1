// The schedules in a topic's dialog.

import { UNKNOWN, badge, code, count, element, exactDuration, note, small, table } from "./parts.js";

const SHOWN_MAX = 25;
const VALUE_MAX_CHARS = 60;

// The browser may not know a zone that is newer than itself.
function clockTime(ms, zone) {
  const format = (timeZone) => [
    new Date(ms).toLocaleString("sv", { timeZone, timeZoneName: "short" }),
    small(new Date(ms).toLocaleString("en", { timeZone, weekday: "long" })),
  ];
  if (!ms) return UNKNOWN;
  try {
    return format(zone ?? "UTC");
  } catch {
    return format("UTC");
  }
}

function jobValue(job) {
  if (!job) return UNKNOWN;
  if (job.payload_encoding) return "binary";
  return job.payload && code(job.payload.length > VALUE_MAX_CHARS ? `${job.payload.slice(0, VALUE_MAX_CHARS)}…` : job.payload);
}

function row(schedule) {
  const { name, cron, zone, paused, problem } = schedule;
  return [
    [name, paused && [" ", badge("paused", "warn")], small(problem, "warn")],
    element("div", { class: "timing" }, cron ? [code(cron), small(zone)] : `every ${exactDuration(schedule.every_ms)}`),
    jobValue(schedule.job),
    clockTime(schedule.next_runs_ms[0], zone),
    clockTime(schedule.last_run_ms, zone),
    count(schedule.runs),
    count(schedule.skipped),
  ];
}

export function schedulesReport(schedules) {
  const troubledFirst = schedules.toSorted((a, b) => Boolean(b.problem) - Boolean(a.problem));
  return schedules.length && [
    element("h3", {}, "Schedules"),
    table(["Schedule", "Timing", "Value", "Next run", "Last run", ">Runs", ">Skipped"], troubledFirst.slice(0, SHOWN_MAX).map(row)),
    schedules.length > SHOWN_MAX && note([`${SHOWN_MAX} of ${count(schedules.length)}. `, code("narad schedule list"), " shows all."]),
  ];
}
