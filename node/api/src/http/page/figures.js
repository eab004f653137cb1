// The figures of topics, their history since the page was opened, and its charts.

import { atLeast, count, counted, duration, element, note, present, size, small, sum } from "./parts.js";

const MINUTE_MS = 60_000;
// With both bounds, a thousand topics take some 10 MiB of the browser's memory.
const HISTORY_MS = 5 * MINUTE_MS;
const POINTS_MAX = 200;
// Points that are further apart, as when the tab was hidden, are not joined.
const JOINED_MS = 30_000;
// Over less time, as in the refresh after a command, one batch would look like a burst.
const RATE_MIN_MS = 1_000;
// A topic that deletes what is acked stays under this a partition, unless a record holds it back.
const PINNED_BYTES = 64 * 1024 ** 2;
const SERIES = ["unfinished", "inFlight", "producedPerS", "finishedPerS", "failedPerS"];
export const ALL_TOPICS = "all";
const BLOCKS = {
  key: "by other records of their keys",
  paused: "by the pause",
  rate: "by max-rate",
  handover: "until the new owner has the leases",
  max_leases: "by max-leases",
  retries: "by retries, which count under a low max-leases",
  memory: "since the owner's memory for delivery state is used up",
  waiting_limit: "by the limit of delayed and blocked records",
  clock: "since the owner doubts its clock",
};

export const isUnavailable = (partition) => !partition.known || partition.failure;
const settled = (partition) => partition.frontier + partition.acked_ahead;
export const unfinished = (partition) => Math.max(0, partition.hwm - settled(partition));

// The records of these partitions by state. Each figure is null if no owner has answered.
export function states(partitions) {
  const known = partitions.filter((one) => one.known);
  const total = (of) => (known.length ? sum(known, of) : null);
  return {
    unfinished: total(unfinished),
    ready: total((one) => Math.max(0, unfinished(one) - one.in_flight - one.delayed - one.blocked - one.spent)),
    inFlight: total((one) => one.in_flight),
    delayed: total((one) => one.delayed),
    retry: total((one) => one.delayed - one.scheduled),
    blocked: total((one) => one.blocked),
    spent: total((one) => one.spent),
    blockedBy: present([...new Set(known.map((one) => one.blocked && BLOCKS[one.blocked_by]))]).join(", and "),
  };
}

// Names the states that have records, as in "3 ready, 1 delayed".
export function statesText({ ready, inFlight, delayed, blocked, spent }) {
  const named = Object.entries({ ready, "in flight": inFlight, delayed, blocked, spent }).filter(([, records]) => records);
  return named.map(([state, records]) => `${count(records)} ${state}`.replaceAll(" ", "\u00a0")).join(", ");
}

export const STATE_HEADS = [">Unfinished", ">Ready", ">In flight", ">Delayed", ">Blocked", ">Spent"];

// The cells under STATE_HEADS. `isPartial` marks the figures as lower bounds.
export function stateCells(figures, isPartial) {
  const figure = (name) => element("span", { class: figures[name] ? "" : "muted" }, atLeast(figures[name], isPartial));
  return [
    figure("unfinished"), figure("ready"), figure("inFlight"),
    [figure("delayed"), small(figures.retry > 0 && counted(figures.retry, "retry", "retries"), "bad")],
    [figure("blocked"), small(figures.blockedBy, "warn cause")],
    figure("spent"),
  ];
}

export const pinning = (topic) =>
  topic.partitions.filter((one) => one.pinned_bytes >= PINNED_BYTES).sort((a, b) => b.pinned_bytes - a.pinned_bytes);
export const pinnedText = (one) =>
  `unfinished record ${one.frontier} of partition ${one.index} keeps ${size(one.pinned_bytes)} on disk`;

// The latest sample, and the one that it was compared with.
let last = { atMs: 0, topics: new Map() };
let base = last;
let histories = new Map();

// The next figures of this topic are not compared with the last, since a purge would look like a burst of finished records.
export const skipRates = (id) => [last, base].forEach((one) => one.topics.delete(id));

// Counters are in doubt where the owner has changed or they have gone back. They may catch up until the next sample.
function judged(one, old) {
  const isSeenTwice = one.known && old?.known;
  const isInDoubt = isSeenTwice && (one.epoch !== old.epoch || one.hwm < old.hwm || settled(one) < settled(old));
  return { ...one, isInDoubt, isComparable: isSeenTwice && !isInDoubt && !old.isInDoubt };
}

function withFigures(topic, seconds, delayedInParent) {
  const old = base.topics.get(topic.id);
  const partitions = topic.partitions.map((one) => judged(one, old?.partitions[one.index]));
  const known = partitions.filter((one) => one.known);
  const twice = known.filter((one) => one.isComparable && seconds >= RATE_MIN_MS / 1_000);
  const rate = (of) => (twice.length ? sum(twice, (one) => of(one) - of(old.partitions[one.index])) / seconds : null);
  // Failures are one sum over the owners that answer, and each begins anew when it opens a partition.
  const hasSameOwners = partitions.every((one) => one.known === old?.partitions[one.index]?.known);
  const hasFailureRate = hasSameOwners && twice.length > 0 && twice.length === known.length && topic.failures >= old?.failures;
  return {
    ...topic,
    partitions,
    ...states(partitions),
    delayedInParent,
    oldestLeaseMs: known.reduce((most, one) => Math.max(most, one.oldest_lease_ms), 0),
    bytes: known.length ? sum(known, (one) => one.bytes) : null,
    unavailable: partitions.filter(isUnavailable).length,
    producedPerS: rate((one) => one.hwm),
    finishedPerS: rate(settled),
    failedPerS: hasFailureRate ? (topic.failures - old.failures) / seconds : null,
  };
}

// A point has the sums of the reachable partitions. `missing` names the others, and is empty if there are none.
function point({ id, partitions, unfinished, inFlight, producedPerS, finishedPerS, failedPerS }) {
  const known = partitions.filter((one) => one.known);
  const missing = partitions.filter(isUnavailable).map((one) => one.index);
  return {
    missing: missing.length ? `${id}/${missing};` : "",
    ...(known.every((one) => !one.isInDoubt) && { unfinished, inFlight }),
    ...(known.every((one) => one.isComparable) && { producedPerS, finishedPerS, failedPerS }),
  };
}

function pointOfAll(topics) {
  const missing = topics.map((topic) => point(topic).missing).join("");
  const reachable = topics.filter((topic) => topic.partitions.some((one) => one.known)).map(point);
  if (missing && !reachable.length) return { missing };

  const complete = SERIES.filter((name) => reachable.every((one) => one[name] != null));
  return { missing, ...Object.fromEntries(complete.map((name) => [name, sum(reachable, (one) => one[name])])) };
}

function remember(points, atMs) {
  const extended = (id, figures) => [...histories.get(id) ?? [], { atMs, ...figures }]
    .filter((one) => one.atMs <= atMs && one.atMs >= atMs - HISTORY_MS).slice(-POINTS_MAX);
  histories = new Map(points.map(([id, figures]) => [id, extended(id, figures)]));
}

// Returns the topics with their figures. The wall clock counts, since the other one may stand still while a laptop sleeps.
export function sample(listed) {
  const atMs = Date.now();
  if (Math.abs(atMs - last.atMs) >= RATE_MIN_MS) base = last;
  const notDue = new Map(listed.flatMap((topic) => topic.children).map((child) => [child.id, child.not_due_records]));
  const topics = listed.map((topic) => withFigures(topic, (atMs - base.atMs) / 1_000, notDue.get(topic.id) ?? 0));
  last = { atMs, topics: new Map(topics.map((topic) => [topic.id, topic])) };
  const points = topics.map((topic) => [topic.id, point(topic)]);
  remember([...points, [ALL_TOPICS, pointOfAll(topics)]], atMs);
  return topics;
}

// Notes that the node gave no figures.
export function sampleNothing() {
  base = last = { atMs: 0, topics: new Map() };
  remember([...histories.keys()].map((id) => [id, {}]), Date.now());
}

// --- Charts

const xOf = (one, points, spanMs) => 100 - (100 * (points.at(-1).atMs - one.atMs)) / spanMs;
const isSoonAfter = (one, before) => before && one.atMs - before.atMs <= JOINED_MS;

// Each piece begins with a stroke of no length, which shows a lone point as a dot.
function line(points, name, spanMs, top) {
  return points.map((one, index) => {
    if (one[name] == null) return "";
    const before = points[index - 1];
    const at = `${xOf(one, points, spanMs).toFixed(2)} ${(100 - (100 * one[name]) / top).toFixed(2)}`;

    // A line between sums of different partitions would look like a drop or a burst.
    const isJoined = isSoonAfter(one, before) && before[name] != null && before.missing === one.missing;
    return isJoined ? `L${at}` : `M${at}h0`;
  }).join("");
}

// Covers the time before each point that lacks partitions. A lone point gets a narrow strip.
function shade(points, spanMs) {
  return points.map((one, index) => {
    if (!one.missing) return "";
    const before = points[index - 1];
    const right = xOf(one, points, spanMs);
    const left = isSoonAfter(one, before) ? xOf(before, points, spanMs) : Math.max(0, right - 1);
    return `M${left.toFixed(2)} 0V100H${right.toFixed(2)}V0Z`;
  }).join("");
}

function chart(title, points, minutes, series) {
  const most = Math.max(0, ...points.flatMap((one) => series.map(([name]) => one[name] ?? 0)));
  const unit = 10 ** Math.floor(Math.log10(Math.max(1, most)));
  const top = unit * [2, 4, 6, 8, 10].find((step) => step * unit >= most);
  const label = `${title} in the last ${minutes} min, at most ${count(most)}`;
  return element("figure", {},
    element("figcaption", { class: "bar" }, element("strong", {}, title), series.map(([name, text], index) =>
      element("span", { class: `key series-${index}` }, `${text} ${atLeast(points.at(-1)[name], points.at(-1).missing)}`))),
    element("div", { class: "scale", "aria-hidden": true }, [top, top / 2, 0].map((value) => element("span", {}, count(value)))),
    element("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": label },
      element("path", { class: "partial", d: shade(points, minutes * MINUTE_MS) }),
      element("path", { class: "grid", d: "M0 0h100M0 50h100M0 100h100" }),
      series.map(([name], index) =>
        element("path", { class: `series-${index}`, "data-series": name, d: line(points, name, minutes * MINUTE_MS, top) }))),
    element("div", { class: "times", "aria-hidden": true }, element("span", {}, `${minutes} min ago`), element("span", {}, "now")));
}

export function charts(id) {
  const points = histories.get(id);
  if (!points) return null;
  const watchedMs = points.at(-1).atMs - points[0].atMs;
  const minutes = Math.max(1, Math.ceil(watchedMs / MINUTE_MS));
  const hasGap = points.slice(1).some((one, index) => one.finishedPerS == null || one.atMs - points[index].atMs > JOINED_MS);
  return [
    chart("Records", points, minutes, [["unfinished", "unfinished"], ["inFlight", "in flight"]]),
    chart("Records a second", points, minutes, [["producedPerS", "produced"], ["finishedPerS", "finished"], ["failedPerS", "failed"]]),
    note([
      watchedMs < HISTORY_MS - JOINED_MS && `The history is short: this tab has watched for ${
        counted(Math.round(watchedMs / 1_000), "second")}, and keeps ${duration(HISTORY_MS)}. `,
      points.some((one) => one.missing) && "In a shaded area, partitions were unavailable, and the lines show only the others. ",
      hasGap && "In a gap, figures were missing or could not be compared.",
    ]),
  ];
}
