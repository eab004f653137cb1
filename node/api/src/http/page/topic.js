// The dialog of one topic. Its figures and consumers follow each refresh. Its records are read on request, since records
// that scroll away cannot be read.

import { STATE_HEADS, charts, pinnedText, pinning, stateCells, states } from "./figures.js";
import { RECORD_ORDERS, askAboutRecord, askPause, askPublish, askPurge } from "./orders.js";
import {
  $, UNKNOWN, badge, code, count, counted, dismiss, duration, element, enable, getJson, lines, note, pairs, present,
  show, size, small, table, topicPath, unreachedNotes,
} from "./parts.js";
import { askRedrive, redrivePath, redriveReport, stopRedrive } from "./redrive.js";

// Partitions that the dialog shows and reads. Each read may bring 4 MiB.
const PARTITIONS_MAX = 12;
const RECORDS_MAX = 20;
const CONSUMERS_MAX = 25;
const PINNING_MAX = 3;
// A record of 1 MiB would bury the others.
const TEXT_MAX_CHARS = 2_000;
const HEADER_MAX_CHARS = 600;
// The node's lists of jobs, with the states that each holds. It lists ready, blocked and spent records together.
const LISTS = {
  waiting: { ready: "ready", blocked: "blocked", spent: "spent" },
  in_flight: { inFlight: "in flight" },
  delayed: { delayed: "delayed" },
};

const anyOf = new Intl.ListFormat("en", { type: "disjunction" });

let topics = null;
// Null while no topic is open. `list` is one of LISTS, "newest", "one" for the record at `place`, or null for the first
// that has records. `tokens` lead to the pages so far, and `next` to the one after.
let view = null;
const opened = () => topics?.find((topic) => topic.name === view?.name);

export const marks = ({ settings, dead_letter_sources: sources, at_quota: isAtQuota }) => present([
  settings.paused && badge("paused", "warn"),
  settings.max_rate && badge(`max ${settings.max_rate}`, "muted"),
  sources.length && badge("dead letters", "bad"),
  isAtQuota && badge("at its quota", "bad"),
]).map((mark) => [" ", mark]);

// --- Figures

const link = (name) => (/^[\w.-]+$/.test(name) ? element("a", { id: `to-${name}`, href: `#/${name}` }, name) : name);
const links = (names) => names.map((name, index) => [index && ", ", link(name)]);
const finder = (id, text, partition, offset) =>
  element("button", { id, class: "link", "data-order": "find", "data-partition": partition, "data-offset": offset }, text);

function notices(topic) {
  const { settings, dead_letter_sources: sources, children } = topic;
  return [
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
      topic.failures && `${counted(topic.failures, "delivery has", "deliveries have")} failed since its partitions last moved or restarted. `,
      settings.dead_letter && !topic.dead_letter_missing && ["Its dead letters go to ", link(settings.dead_letter), ". "],
      sources.length && ["It gets the dead letters of ", links(sources), ". "],
      topic.attached && ["It is fed by ", link(topic.parent), ". "],
      children.length && ["It feeds ", links(children.map((child) => child.name)), "."],
    ]),
  ];
}

// The names are those of the flags, and the unit is in the value. So a new setting needs no line here.
function setting([name, value]) {
  const flag = name.replaceAll("_", "-");
  if (typeof value === "boolean") return [flag, value ? "yes" : "no"];
  if (!value) return [flag, "none"];
  if (typeof value === "string") return [flag, value];
  return [flag, (name.endsWith("_ms") ? duration : name.endsWith("_bytes") ? size : count)(value)];
}

function chosen(partitions) {
  const wanted = $("partition").value;
  const all = partitions.filter((one) => !wanted || one.index === Number(wanted));
  return all.sort((a, b) => b.hwm - a.hwm).slice(0, PARTITIONS_MAX).sort((a, b) => a.index - b.index);
}

function partitionRow(one) {
  return [
    [`Partition ${one.index}`, small(one.failure || (!one.known && "its owner does not answer"), "bad")],
    one.target ? `${one.owner} → ${one.target}` : one.owner,
    ...stateCells(states([one])),
    ...[count(one.hwm), size(one.bytes)].map((figure) => (one.known ? figure : UNKNOWN)),
  ];
}

const filledStates = (list, figures) => Object.keys(LISTS[list]).filter((state) => figures?.[state]);

// A list is named after the states that it has records of, as in "Ready 3, blocked 1".
function listLabel(list, figures) {
  const filled = filledStates(list, figures);
  const named = filled.length ? filled : Object.keys(LISTS[list]).slice(0, 1);
  const text = named.map((state) => LISTS[list][state] + (figures?.[state] == null ? "" : ` ${count(figures[state])}`)).join(", ");
  return text[0].toUpperCase() + text.slice(1);
}

function showFigures() {
  const topic = opened();
  for (const part of document.querySelectorAll(".of-topic")) part.hidden = !topic;
  show("topic-title", view.name, topic && marks(topic));
  show("notices", topic ? notices(topic) : topics && note("No such topic is listed.", "warn"));
  for (const list of Object.keys(LISTS)) show(`list-${list}`, listLabel(list, topic));
  if (!topic) return;
  show("pause-topic", topic.settings.paused ? "Resume" : "Pause");
  $("redrive").hidden = !topic.dead_letter_sources.length;
  show("topic-charts", charts(topic.id));
  show("settings", pairs(Object.entries(topic.settings).filter(([name]) => name !== "max_acked_ahead").map(setting)));
  const [shown, all] = [chosen(topic.partitions), topic.partitions.length];
  show("partitions",
    shown.length && table(["Partition", "Owner", ...STATE_HEADS, ">Next offset", ">Size"], shown.map(partitionRow)),
    shown.length < all && note(`${count(shown.length)} of ${counted(all, "partition")}. Enter a number under Records to see another.`));
}

// --- Consumers

function consumerRow(one) {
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

async function readConsumers() {
  const asked = view;
  if (asked.isAsking || asked.isRefused) return;
  asked.isAsking = true;
  const shown = await getJson(`${topicPath(asked.name)}/consumers`).then(({ consumers, unreached }) => [
    consumers.length
      ? table(["Consumer", "User", "Address", ">Holds", ">Oldest lease", ">Acked/s", ">Last call"], consumers.slice(0, CONSUMERS_MAX).map(consumerRow))
      : note("No consumer holds a record or has called lately."),
    consumers.length > CONSUMERS_MAX && note(`The ${CONSUMERS_MAX} of ${count(consumers.length)} with the oldest leases.`),
    unreachedNotes(unreached, "so consumers may be missing"),
  ], (failure) => {
    // Each refusal would be a line in the audit log.
    asked.isRefused = [401, 403].includes(failure.status);
    return note(failure.message, "warn");
  });
  asked.isAsking = false;
  if (asked === view) show("consumers", shown);
}

// --- Redrive

async function readRedrive() {
  const asked = view;
  if (asked.isAskingRedrive || asked.isRefused || !(asked.redrive || opened()?.dead_letter_sources.length)) return;
  asked.isAskingRedrive = true;
  const before = asked.redrive;
  // The consumers are read with the same grant from the same node, so a failure is shown there.
  const { redrive } = await getJson(redrivePath(asked.name)).catch(() => ({ redrive: before }));
  Object.assign(asked, { redrive, isAskingRedrive: false });
  if (asked !== view) return;
  show("redriven", redriveReport(redrive));
  if (before !== undefined && ["status", "started_at_ms"].some((name) => before?.[name] !== redrive?.[name])) readRecords();
}

// --- Records

const cut = (text, most = TEXT_MAX_CHARS) => (text.length > most ? `${text.slice(0, most)}…` : text);
const headerText = (value) => cut(value.base64 == null ? value : `${value.base64} (binary, in base64)`, HEADER_MAX_CHARS);

function standing({ state, headers, deliveries, consumer, user, address, at_ms: atMs, held_ms: heldMs, due_in_ms: dueInMs }) {
  const holder = [consumer ? element("bdi", {}, consumer) : "a consumer without a name", (user || address) && ` (${present([user, address]).join(" at ")})`];
  return note([
    state === "in_flight" && ["Held by ", holder, ` for ${duration(heldMs)}; its lease ends in ${duration(dueInMs)}. `],
    state === "delayed" && `Delayed (${!deliveries && atMs ? "scheduled" : "retry"}), due in ${duration(dueInMs)}. `,
    deliveries ? `${counted(deliveries, "delivery", "deliveries")} so far.` : !headers?.["narad.topic"] && "Not delivered yet.",
  ], "");
}

function lastFailure({ reason, reason_kept: isKept }) {
  if (reason) return note(["Last failure: ", element("bdi", { class: "reason" }, reason)], "bad");
  return isKept === false && note("The reason for its last failure was not kept.", "warn");
}

function deadLetterHeaders(headers) {
  const [topic, reason, deliveries, atMs] = ["topic", "reason", "deliveries", "dead_at_ms"].map((name) => headers[`narad.${name}`]);
  if (!topic) return null;
  return note([
    `Left ${headerText(topic)}`,
    deliveries && ` after ${counted(Number(deliveries), "delivery", "deliveries")}`,
    atMs && ` on ${new Date(Number(atMs)).toLocaleString()}`,
    reason ? [": ", element("bdi", { class: "reason" }, headerText(reason))] : ". No reason was given.",
  ], "bad");
}

function orderButtons({ state, partition, offset, deliveries }, { settings, dead_letter_sources: sources }) {
  // A record that waits for its producer's time cannot be made due.
  const mayGiveBack = state === "in_flight" || (state === "delayed" && deliveries);
  const mayRedrive = sources.length && state !== "in_flight";
  const orders = [mayGiveBack && "give-back", settings.dead_letter && "dead-letter", mayRedrive && "redrive-one", "discard"];
  return present(orders).map((order) => element("button", {
    id: `${order}-${partition}-${offset}`, "aria-label": `${RECORD_ORDERS[order][0]} record ${offset} of partition ${partition}`,
    "data-order": order, "data-partition": partition, "data-offset": offset,
  }, RECORD_ORDERS[order][0]));
}

function recordCard(record, topic) {
  const { partition, offset, key, payload, state, headers = {} } = record;
  return element("article", {},
    element("div", { class: "bar" },
      element("div", {},
        small([
          `${new Date(record.timestamp_ms).toLocaleString()} · partition ${partition} · offset ${offset}`,
          record.payload_encoding && " · binary, in base64",
          !payload && " · empty",
          payload.length > TEXT_MAX_CHARS && ` · cut from ${count(payload.length)} characters`,
          key && [record.key_encoding ? " · key in base64 " : " · key ", code(cut(key))],
        ]),
        deadLetterHeaders(headers),
        lastFailure(record),
        state && standing(record)),
      state && element("div", { class: "buttons" }, orderButtons(record, topic))),
    payload && element("pre", {}, cut(payload)),
    record.headers && pairs(Object.entries(headers).map(([name, value]) => [name, headerText(value)])));
}

// An answer ends at 4 MiB, so large records take another try nearer the end.
async function newestOf(name, { index, start, hwm }) {
  let records = [];
  for (const most of [RECORDS_MAX, 3]) {
    records = await lines("GET", `${topicPath(name)}/records?partition=${index}&offset=${Math.max(start, hwm - most)}&max=${most}`);
    if (records.at(-1)?.offset >= hwm - 1) break;
  }
  return records;
}

async function newest({ name, partitions }, isOutdated) {
  let records = [];
  for (const partition of chosen(partitions).filter((one) => one.hwm > one.start && !one.failure)) {
    if (isOutdated()) break;
    records.push(...await newestOf(name, partition));
    records = records.sort((a, b) => b.timestamp_ms - a.timestamp_ms || b.offset - a.offset).slice(0, RECORDS_MAX);
  }
  return { records, unreached: [], none: "No records to show." };
}

async function jobs(name, state, query) {
  const given = Object.entries({ state, ...query }).filter(([, value]) => value !== "");
  const { jobs: found, unreached, next_page_token: next } = await getJson(`${topicPath(name)}/jobs?${new URLSearchParams(given)}`);
  return { records: found.map((job) => ({ ...job, state })), unreached, next, none: `No record is ${anyOf.format(Object.values(LISTS[state]))}.` };
}

async function oneJob(name, { partition, offset }) {
  const pages = await Promise.all(Object.keys(LISTS).map((state) => jobs(name, state, { partition, page_token: `${partition}:${offset}`, max: 1 })));
  const records = pages.flatMap((page) => page.records).filter((job) => job.offset === Number(offset)).slice(0, 1);
  return { records, unreached: pages[0].unreached, none: `Record ${offset} of partition ${partition} is not among the unfinished ones now.` };
}

function markList() {
  for (const button of $("lists").children) button.setAttribute("aria-pressed", button.id === `list-${view.list}`);
}

async function readRecords() {
  const { name, place, tokens } = view;
  const reading = (view.reading = Symbol());
  const isOutdated = () => view?.reading !== reading;
  markList();
  $("records").classList.add("stale");
  let shown, page;
  try {
    const topic = await getJson(topicPath(name));
    if (isOutdated()) return;
    const list = (view.list ??= Object.keys(LISTS).find((one) => filledStates(one, states(topic.partitions)).length) ?? "waiting");
    markList();
    if (!chosen(topic.partitions).length) throw new Error(`The partitions are 0 to ${topic.partitions.length - 1}.`);
    if (list === "newest") page = await newest(topic, isOutdated);
    else if (list === "one") page = await oneJob(name, place);
    else page = await jobs(name, list, { partition: $("partition").value, page_token: tokens.at(-1), max: RECORDS_MAX });
    shown = [
      note(page.records.length ? `As of ${new Date().toLocaleTimeString()}. Reading them here takes no lease.` : page.none),
      unreachedNotes(page.unreached, "so its records are missing"),
      page.records.map((record) => recordCard(record, topic)),
    ];
  } catch (failure) {
    shown = note(failure.message, "warn");
  }
  if (isOutdated()) return;
  view.next = page?.next;
  $("records").classList.remove("stale");
  show("records", shown);
  $("records-pager").hidden = !view.next && tokens.length < 2;
  enable("earlier", tokens.length > 1);
  enable("later", view.next);
}

function choose(list, place) {
  Object.assign(view, { list, place, tokens: [""], next: "" });
  return readRecords();
}

function turnTo(tokens) {
  Object.assign(view, { tokens, next: "" });
  readRecords();
  $("lists").scrollIntoView({ block: "nearest" });
}

// --- Opening and closing

export function showTopic(listed) {
  topics = listed;
  if (!view) return;
  showFigures();
  if (!opened()) return;
  readConsumers();
  readRedrive();
}

export function followAddress() {
  const [before, name] = [view?.name, location.hash.match(/^#\/([\w.-]+)$/)?.[1]];
  view = name ? { name } : null;
  dismiss();
  $("topic").close();
  if (!view) return $(`open-${before}`)?.focus();
  $("partition").value = "";
  $("records-pager").hidden = true;
  for (const id of ["consumers", "records"]) show(id, note("Reading…"));
  show("redriven");
  showTopic(topics);
  $("topic").showModal();
  $("topic").scrollTop = 0;
  choose(null);
}

$("close").onclick = $("topic").oncancel = () => {
  history.replaceState(null, "", "#");
  followAddress();
};
$("topic").onclick = ({ target: { dataset } }) => {
  if (dataset.order in RECORD_ORDERS) askAboutRecord(opened(), dataset);
  if (dataset.order === "stop-redrive") stopRedrive(view.name);
  if (!["find", "why-delayed"].includes(dataset.order)) return;
  $("partition").value = "";
  choose(dataset.order === "find" ? "one" : "delayed", { ...dataset }).then(() => $("lists").scrollIntoView());
  $("reread").focus();
};
for (const button of $("lists").children) button.onclick = () => choose(button.id.replace("list-", ""));
$("partition").onchange = () => {
  showFigures();
  choose(view.list === "one" ? "waiting" : view.list);
};
$("reread").onclick = () => {
  view.isRefused = false;
  readRecords();
};
$("earlier").onclick = () => view.tokens.length > 1 && turnTo(view.tokens.slice(0, -1));
$("later").onclick = () => view.next && turnTo([...view.tokens, view.next]);
$("publish").onclick = () => askPublish(opened());
$("pause-topic").onclick = () => askPause(opened());
$("purge").onclick = () => askPurge(opened());
$("redrive").onclick = () => askRedrive(view.name);
document.addEventListener("changed", () => view && readRecords());
