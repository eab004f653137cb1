// What a topic's dialog says above its records: marks, notices, settings, partitions, consumers and keys.

import { STATE_HEADS, isUnavailable, pinnedText, pinning, stateCells, states, unfinished } from "./figures.js";
import {
  UNKNOWN, badge, count, counted, duration, element, exactDuration, exactSize, listed, note, present, size, small, table, unreachedNotes,
} from "./parts.js";
import { keyText } from "./text.js";

const PINNING_MAX = 3;
// Rows of the table of partitions, which each refresh draws.
const PARTITIONS_MAX = 100;

export const marks = ({ settings, dead_letter_sources: sources, at_quota: isAtQuota }) => present([
  settings.paused && badge("paused", "warn"),
  settings.max_rate && badge(`max ${settings.max_rate}`, "muted"),
  settings.replace_waiting && badge("replacing", "muted"),
  settings.key_max_leases ? badge(`${settings.key_max_leases} for each key`, "muted") : settings.fair && badge("fair", "muted"),
  sources.length && badge("dead letters", "bad"),
  isAtQuota && badge("at its quota", "bad"),
]).map((mark) => [" ", mark]);

const link = (name) => (/^[\w.-]+$/.test(name) ? element("a", { id: `to-${name}`, href: `#/${name}` }, name) : name);
const links = (names) => names.map((name, index) => [index && ", ", link(name)]);
const finder = (id, text, partition, offset) =>
  element("button", { id, class: "link", "data-order": "find", "data-partition": partition, "data-offset": offset }, text);

export function notices(topic) {
  const { settings, dead_letter_sources: sources, children } = topic;
  const unavailable = topic.partitions.filter(isUnavailable).map((one) => one.index);
  return [
    unavailable.length && note(`The figures leave out what is unavailable: ${listed("partition", unavailable)}.`, "bad"),
    settings.paused && note("It is paused: consumers get no records. Produce and acks go on.", "warn"),
    topic.retry && note([`${counted(topic.retry, "record is", "records are")} delayed for a retry. `,
      element("button", { id: "why-delayed", class: "link", "data-order": "why-delayed" }, "Show why")], "bad"),
    topic.blocked && !settings.paused && note(`${counted(topic.blocked, "record is", "records are")} blocked${topic.blockedBy && ` ${topic.blockedBy}`}.`, "warn"),
    (topic.warnings ?? []).map((warning) => note(`${warning}.`, "warn")),
    pinning(topic).slice(0, PINNING_MAX).map((one) =>
      note([`The ${pinnedText(one)}. `, finder(`pinning-${one.index}`, "Show it", one.index, one.frontier)], "warn")),
    topic.dead_letter_missing && note(`Its dead-letter topic ${settings.dead_letter} is missing, so spent records stay here.`, "bad"),
    note([
      settings.max_rate && `Its deliveries are limited to ${settings.max_rate}${
        topic.partitions.length > 1 ? `, which is ${topic.max_rate_share} for each partition` : ""}. `,
      topic.undispatched && `${counted(topic.undispatched, "confirmed record waits", "confirmed records wait")} in ingress WALs, outside its partitions. `,
      topic.failures && `${counted(topic.failures, "delivery has", "deliveries have")} failed since its partitions last moved or restarted. `,
      settings.dead_letter && !topic.dead_letter_missing && ["Its dead letters go to ", link(settings.dead_letter), ". "],
      sources.length && ["It gets the dead letters of ", links(sources), ". "],
      topic.attached && ["It is fed by ", link(topic.parent), ". "],
      children.length && ["It feeds ", links(children.map((child) => child.name)), "."],
    ]),
  ];
}

// The names are those of the flags, and the unit is in the value. So a new setting needs no line here.
export function setting([name, value]) {
  const flag = name.replaceAll("_", "-");
  if (typeof value === "boolean") return [flag, value ? "yes" : "no"];
  if (!value) return [flag, "none"];
  if (typeof value === "string") return [flag, value];
  return [flag, (name.endsWith("_ms") ? exactDuration : name.endsWith("_bytes") ? exactSize : count)(value)];
}

function partitionRow(one) {
  return [
    [`Partition ${one.index}`, small(one.failure || (!one.known && "its owner does not answer"), "bad")],
    one.target ? `${one.owner} → ${one.target}` : one.owner,
    ...stateCells(states([one])),
    ...[count(one.hwm), size(one.bytes)].map((figure) => (one.known ? figure : UNKNOWN)),
  ];
}

export function partitionsReport(partitions) {
  const urgentFirst = (a, b) => Boolean(isUnavailable(b)) - Boolean(isUnavailable(a)) || unfinished(b) - unfinished(a);
  const shown = partitions.toSorted(urgentFirst).slice(0, PARTITIONS_MAX).sort((a, b) => a.index - b.index);
  return [
    shown.length && table(["Partition", "Owner", ...STATE_HEADS, ">Next offset", ">Size"], shown.map(partitionRow)),
    shown.length < partitions.length && note(`${count(shown.length)} of ${count(partitions.length)} partitions: the unavailable ones, and then those with the most unfinished records.`),
  ];
}

export function consumerRow(one) {
  const { name, user, address, held, oldest_partition: partition, oldest_offset: offset } = one;
  // The id is the consumer's, so that the focus stays while its records change.
  const id = `oldest-${encodeURIComponent(JSON.stringify([name, user, address]))}`;
  return [
    name ? element("bdi", {}, name) : element("span", { class: "muted" }, "no name"),
    user || UNKNOWN,
    address || UNKNOWN,
    count(held),
    held ? [duration(one.oldest_lease_ms), small(finder(id, `record ${offset} of partition ${partition}`, partition, offset))] : UNKNOWN,
    address ? count(one.acks_per_s) : UNKNOWN,
    address ? `${duration(one.idle_ms)} ago` : UNKNOWN,
  ];
}

export const indexesKeys = ({ settings }) => settings.fair || settings.key_max_leases || settings.ordered || settings.replace_waiting;

const purgeButton = (index) => element("button", {
  id: `purge-key-${index}`, class: "link", "aria-label": `Purge the key of row ${index + 1}`, "data-order": "purge-key", "data-row": index,
}, "Purge key");

function keyRow(one, index) {
  return [
    keyText(one),
    String(one.partition),
    ...[one.ready, one.in_flight, one.delayed].map(count),
    one.ready ? duration(one.oldest_ready_ms) : UNKNOWN,
    one.key ? purgeButton(index) : UNKNOWN,
  ];
}

export function keysReport({ keys, unindexed, unreached }, most) {
  const which = keys.length < most ? "The largest come first." : `These are the ${most} largest.`;
  const none = unindexed || unreached.length ? "No key is listed." : "No record is unfinished.";
  return [
    keys.length && table(["Key", ">Partition", ">Ready", ">In flight", ">Delayed", ">Oldest ready", ">Action"], keys.map(keyRow)),
    note(`As of ${new Date().toLocaleTimeString()}. ${keys.length ? which : none}`),
    unindexed && note(`${counted(unindexed, "unfinished record is", "unfinished records are")} not indexed by key, and so left out.`, "warn"),
    unreachedNotes(unreached, "so keys may be missing"),
  ];
}
