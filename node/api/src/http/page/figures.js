// The figures of topics, their history since the page was opened, and its charts.

import { count, counted, duration, element, note, size, sum } from "./parts.js";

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
const SERIES = ["waiting", "leased", "producedPerS", "ackedPerS"];
export const ALL_TOPICS = "all";

const settled = (partition) => partition.frontier + partition.acked_ahead;
export const unfinished = (partition) => Math.max(0, partition.hwm - settled(partition));
export const waiting = (partition) => Math.max(0, unfinished(partition) - partition.in_flight);
export const retries = (partition) => partition.delayed - partition.scheduled;
export const ready = (partition) => Math.max(0, waiting(partition) - partition.delayed - partition.blocked - partition.spent);

export const pinning = (topic) =>
  topic.partitions.filter((one) => one.pinned_bytes >= PINNED_BYTES).sort((a, b) => b.pinned_bytes - a.pinned_bytes);
export const pinnedText = (one) =>
  `unfinished record ${one.frontier} of partition ${one.index} keeps ${size(one.pinned_bytes)} on disk`;

// The latest sample, and the one that it was compared with.
let last = { atMs: 0, partitions: new Map() };
let base = last;
let histories = new Map();

// The next figures of this topic are not compared with the last, since a purge would look like a burst of acks.
export const skipRates = (id) => [last, base].forEach((one) => one.partitions.delete(id));

// Counters are in doubt where the owner has changed or they have gone back. They may catch up until the next sample.
function judged(one, old) {
  const isSeenTwice = one.known && old?.known;
  const isInDoubt = isSeenTwice && (one.epoch !== old.epoch || one.hwm < old.hwm || settled(one) < settled(old));
  return { ...one, isInDoubt, isComparable: isSeenTwice && !isInDoubt && !old.isInDoubt };
}

function withFigures(topic, seconds, notDue) {
  const old = base.partitions.get(topic.id);
  const partitions = topic.partitions.map((one) => judged(one, old?.[one.index]));
  const known = partitions.filter((one) => one.known);
  const twice = known.filter((one) => one.isComparable && seconds >= RATE_MIN_MS / 1_000);
  const total = (of) => (known.length ? sum(known, of) : null);
  const rate = (of) => (twice.length ? sum(twice, (one) => of(one) - of(old[one.index])) / seconds : null);
  return {
    ...topic,
    partitions,
    waiting: total(waiting),
    ready: total(ready),
    retry: total(retries),
    delayed: total((one) => one.delayed),
    notDue: notDue + sum(known, (one) => one.scheduled),
    oldestLeaseMs: known.reduce((most, one) => Math.max(most, one.oldest_lease_ms), 0),
    leased: total((one) => one.in_flight),
    spent: total((one) => one.spent),
    bytes: total((one) => one.bytes),
    unavailable: partitions.filter((one) => !one.known || one.failure).length,
    producedPerS: rate((one) => one.hwm),
    ackedPerS: rate(settled),
  };
}

// A sum that lacks a partition would look like a drop, so it is a gap.
function point({ partitions, waiting, leased, producedPerS, ackedPerS }) {
  return {
    ...(partitions.every((one) => one.known && !one.isInDoubt) && { waiting, leased }),
    ...(partitions.every((one) => one.isComparable) && { producedPerS, ackedPerS }),
  };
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
  last = { atMs, partitions: new Map(topics.map((topic) => [topic.id, topic.partitions])) };
  const points = topics.map((topic) => [topic.id, point(topic)]);
  const whole = SERIES.filter((name) => points.every(([, one]) => one[name] != null));
  remember([...points, [ALL_TOPICS, Object.fromEntries(whole.map((name) => [name, sum(points, ([, one]) => one[name])]))]], atMs);
  return topics;
}

// Notes that the node gave no figures.
export function sampleNothing() {
  base = last = { atMs: 0, partitions: new Map() };
  remember([...histories.keys()].map((id) => [id, {}]), Date.now());
}

// --- Charts

// Each piece begins with a stroke of no length, which shows a lone point as a dot.
function line(points, name, spanMs, top) {
  return points.map((one, index) => {
    if (one[name] == null) return "";
    const before = points[index - 1];
    const at = `${(100 - (100 * (points.at(-1).atMs - one.atMs)) / spanMs).toFixed(2)} ${(100 - (100 * one[name]) / top).toFixed(2)}`;
    return before?.[name] != null && one.atMs - before.atMs <= JOINED_MS ? `L${at}` : `M${at}h0`;
  }).join("");
}

function chart(title, points, minutes, series) {
  const most = Math.max(0, ...points.flatMap((one) => series.map(([name]) => one[name] ?? 0)));
  const unit = 10 ** Math.floor(Math.log10(Math.max(1, most)));
  const top = unit * [2, 4, 6, 8, 10].find((step) => step * unit >= most);
  const label = `${title} in the last ${minutes} min, at most ${count(most)}`;
  return element("figure", {},
    element("figcaption", { class: "bar" }, element("strong", {}, title), series.map(([name, text], index) =>
      element("span", { class: `key series-${index}` }, `${text} ${count(points.at(-1)[name])}`))),
    element("div", { class: "scale", "aria-hidden": true }, [top, top / 2, 0].map((value) => element("span", {}, count(value)))),
    element("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": label },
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
  const hasGap = points.slice(1).some((one, index) => one.ackedPerS == null || one.atMs - points[index].atMs > JOINED_MS);
  return [
    chart("Records", points, minutes, [["waiting", "waiting"], ["leased", "leased"]]),
    chart("Records a second", points, minutes, [["producedPerS", "produced"], ["ackedPerS", "acked"]]),
    note([
      watchedMs < HISTORY_MS - JOINED_MS && `The history is short: this tab has watched for ${
        counted(Math.round(watchedMs / 1_000), "second")}, and keeps ${duration(HISTORY_MS)}. `,
      hasGap && "In a gap, figures were missing or could not be compared.",
    ]),
  ];
}
