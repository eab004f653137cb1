// The dialog of one topic. Its figures and consumers follow each refresh. Its records are read on request, since records
// that scroll away cannot be read. So are its keys, since each row costs a read of the log.

import { keepInAddress, leaveTopic, pageOf, pageParameter } from "./address.js";
import { openRecord, recordCard } from "./cards.js";
import { charts, isUnavailable, states } from "./figures.js";
import { LISTS, RECORDS_MAX, isAt, jobs, oneJob, statesOf } from "./jobs.js";
import { RECORD_ORDERS, askAboutRecord, askPause, askProduce, askPurge, askPurgeKey } from "./orders.js";
import { consumerRow, indexesKeys, keysReport, marks, notices, partitionsReport, setting } from "./overview.js";
import {
  $, atLeast, code, count, counted, element, enable, gauge, getJson, note, pairs, show, sum, table, topicPath, unreachedNotes,
} from "./parts.js";
import { askRedrive, askRedriveMatches, destinationWarnings, follow, redrivePath, redriveReport, sendable, stopRedrive } from "./redrive.js";
import { schedulesReport } from "./schedules.js";
import { tail } from "./tail.js";

const CONSUMERS_MAX = 25;
const KEYS_MAX = 20;
// A search pauses once it holds so much, which bounds the tab's memory.
const MATCHES_MAX = 1_000;
const MATCHES_MAX_CHARS = 32 * 1024 ** 2;

const anyOf = new Intl.ListFormat("en", { type: "disjunction" });

let topics = null;
// Null while no topic is open. `list` is one of LISTS, "any" for all of them, "tail" for the end of
// the log, or "one" for the record at `place`. `picked` is the list that the user asked for, and
// `text` what to search it for. `tokens` lead to the pages so far, and `next` to the one after.
// `page` is the page of a search's matches. `read` is the topic as it was when the `shown` records
// were read, and `lacked` the most partitions that were unavailable while they are incomplete.
let view = null;
export const openedName = () => view?.name;
const opened = () => topics?.find((topic) => topic.name === view?.name);

// --- Figures

function chosen(partitions) {
  const wanted = $("partition").value;
  return partitions.filter((one) => !wanted || one.index === Number(wanted));
}

const filledStates = (list, figures) => Object.keys(LISTS[list]).filter((state) => figures?.[state]);

// A list is named after the states that it has records of, as in "Ready 3, blocked 1".
function listLabel(list, figures) {
  const filled = filledStates(list, figures);
  const named = filled.length ? filled : Object.keys(LISTS[list]).slice(0, 1);
  const text = named.map((state) => LISTS[list][state] + (figures?.[state] == null ? "" : ` ${atLeast(figures[state], figures.unavailable)}`)).join(", ");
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
  $("keys-part").hidden = !indexesKeys(topic);
  show("topic-charts", charts(topic.id));
  show("settings", pairs(Object.entries(topic.settings).filter(([name]) => name !== "max_acked_ahead").map(setting)));
  const partitions = chosen(topic.partitions);
  show("partitions", partitionsReport(partitions),
    partitions.length < topic.partitions.length && note("The number under Records hides the other partitions."));
}

// --- Outages

const isOutage = (failure) => failure?.status === 0 || [502, 503, 504].includes(failure?.status);

// A node may have gone since the topic was described, so what is incomplete lacks at least one partition.
const lacking = (topic, isIncomplete) => (isIncomplete ? Math.max(1, topic?.partitions.filter(isUnavailable).length ?? 0) : 0);

// Whether an incomplete `part` is worth reading again, because a partition is back.
function isWorthRereading(part, topic) {
  if (!part?.lacked) return false;
  part.lacked = Math.max(part.lacked, topic.unavailable);
  return topic.unavailable < part.lacked;
}

// A new search would forget which redrives are in doubt, and change the matches under a question.
const mayRestart = ({ matches }) => !$("ask").open && !matches.some((job) => job.redriveFailure);

function rereadAfterOutage(topic) {
  if (isWorthRereading(view.keys, topic)) readKeys();
  if (isWorthRereading(view, topic) && (!view.search || mayRestart(view.search))) readRecords();
}

// --- Consumers

async function readConsumers() {
  const asked = view;
  if (asked.isAsking || asked.isRefused) return;
  asked.isAsking = true;
  const shown = await getJson(`${topicPath(asked.name)}/consumers`).then(({ consumers, unreached }) => [
    consumers.length
      ? table(["Consumer", "User", "Address", ">Holds", ">Oldest lease", ">Acked/s", ">Last call"], consumers.slice(0, CONSUMERS_MAX).map(consumerRow))
      : note(`No consumer ${unreached.length ? "of the nodes that were reached " : ""}holds a record or has called lately.`),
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

// --- Keys

// The rows are kept with their topic, so that a purge spares one that was made anew since.
async function readKeys() {
  const topic = opened();
  const reading = (view.readingKeys = Symbol());
  if (!$("keys").hasChildNodes()) show("keys", note("Reading…"));
  $("keys").classList.add("stale");
  if (view.keys) view.keys.lacked = 0;

  const answer = await getJson(`${topicPath(view.name)}/keys?max=${KEYS_MAX}`).catch((failure) => ({ failure }));
  if (view?.readingKeys !== reading) return;

  view.keys = { topic, rows: answer.keys, lacked: lacking(topic, answer.unreached?.length || isOutage(answer.failure)) };
  $("keys").classList.remove("stale");
  show("keys", answer.failure ? note(answer.failure.message, "warn") : keysReport(answer, KEYS_MAX));
  show("read-keys", "List keys again");
}

// --- Schedules

async function readSchedules() {
  const asked = view;
  if (asked.isAskingSchedules) return;
  asked.isAskingSchedules = true;
  // The page says elsewhere if the node does not answer.
  const answer = await getJson(`${topicPath(asked.name)}/schedules`).catch(() => null);
  asked.isAskingSchedules = false;
  if (answer && asked === view) show("schedules", schedulesReport(answer.schedules));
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
  follow(asked.name, redrive);
  show("redriven", redriveReport(redrive, opened()));
  if (before !== undefined && ["status", "started_at_ms"].some((name) => before?.[name] !== redrive?.[name])) readRecords();
}

// --- Records

function showRecords(notes, records = []) {
  for (const summary of $("records").querySelectorAll("summary")) {
    view.openDetails[summary.parentNode.open ? "add" : "delete"](summary.id);
  }

  view.shown = records;
  $("records").classList.remove("stale");
  show("records", notes, records.map((record) => recordCard(record, view.read, view.openDetails, view.text)));
}

function showPager(hasPrevious, hasNext) {
  $("records-pager").hidden = !hasPrevious && !hasNext;
  // An address has only the token of its own page.
  const knowsPrevious = view.search || view.tokens.length > 1 || !view.tokens[0];
  show("earlier", !knowsPrevious ? "First page" : $("newest").checked ? "Newer records" : "Earlier records");
  show("later", $("newest").checked ? "Older records" : "Later records");
  enable("earlier", hasPrevious);
  enable("later", Boolean(hasNext));
}

const action = (order, text, id = order) => element("button", { id, "data-order": order }, text);

const failureNote = (failure) => note(failure.message, "warn");

const damageNote = (skipped, consequence) =>
  skipped > 0 && note(`${counted(skipped, "record is", "records are")} damaged, ${consequence}.`, "warn");

const listQuery = () => ({ partition: $("partition").value, newest: $("newest").checked || "" });

async function listPage({ name, list, tokens }) {
  const page = await jobs(name, list, { ...listQuery(), page_token: tokens.at(-1), max: RECORDS_MAX });
  const where = page.unreached.length ? "that was reached " : page.next || tokens.at(-1) ? "on this page " : "";
  return { ...page, none: `No record ${where}is ${anyOf.format(Object.values(statesOf(list)))}.` };
}

function markList() {
  for (const button of $("lists").children) button.setAttribute("aria-pressed", button.id === `list-${view.list}`);
}

async function readRecords() {
  const { name, place, tokens, text } = view;
  const reading = (view.reading = Symbol());
  const isOutdated = () => view?.reading !== reading;

  // Matches go at once, so that they never pass for those of another search.
  if (text || view.search) {
    showRecords(note("Reading…"));
    showPager();
  }
  Object.assign(view, { search: null, lacked: 0 });
  show("searched");
  markList();
  $("records").classList.add("stale");

  let topic, notes, page, isIncomplete;
  try {
    topic = await getJson(topicPath(name));
    if (isOutdated()) return;
    const list = (view.list ??= Object.keys(LISTS).find((one) => filledStates(one, states(topic.partitions)).length) ?? "waiting");
    markList();
    if (!chosen(topic.partitions).length) throw new Error(`The partitions are 0 to ${topic.partitions.length - 1}.`);
    if (text) return startSearch(topic);

    if (list === "tail") page = await tail(name, chosen(topic.partitions), isOutdated);
    else if (list === "one") page = await oneJob(name, place);
    else page = await listPage(view);
    notes = [
      note(page.records.length ? `As of ${new Date().toLocaleTimeString()}. Reading them here takes no lease. ${page.remark ?? ""}` : page.none),
      unreachedNotes(page.unreached, "so its records are missing"),
      damageNote(page.skipped, "and not listed"),
      page.warnings?.map((warning) => note(warning, "warn")),
    ];
    isIncomplete = page.unreached.length || page.isPartial;
  } catch (failure) {
    isIncomplete = isOutage(failure);
    notes = !isOutdated() && failureNote(failure);
  }
  if (isOutdated()) return;

  Object.assign(view, { read: topic, next: page?.next, lacked: lacking(topic, isIncomplete) });
  showRecords(notes, page?.records);
  showPager(Boolean(tokens.at(-1)), view.next);
}

function keepAddress() {
  const { name, list, place, text, tokens, page } = view;
  keepInAddress(name, {
    tab: list,
    record: list === "one" && `${place.partition}:${place.offset}`,
    partition: $("partition").value,
    search: text,
    newest: $("newest").checked,
    from: tokens.at(-1),
    page: pageParameter(page),
  });
}

function choose(list, place, token = "", page = 0) {
  Object.assign(view, { list, place, tokens: [token], next: "", page });
  keepAddress();
  return readRecords();
}

function chooseWithoutSearch(list, place) {
  $("search-form").reset();
  Object.assign(view, { text: "", picked: null });
  return choose(list, place);
}

function turn(pages) {
  const { search, tokens, next } = view;
  if ($(pages < 0 ? "earlier" : "later").ariaDisabled === "true") return;

  if (search) {
    view.page = search.shownPage + pages;
    showSearch();
  } else if (pages < 0 || next) {
    const earlier = tokens.length > 1 ? tokens.slice(0, -1) : [""];
    Object.assign(view, { tokens: pages < 0 ? earlier : [...tokens, next], next: "" });
    readRecords();
  }
  keepAddress();
  $("lists").scrollIntoView();
}

// --- Searching

// Settles with the latest call of any search. The next waits for it, so there are never two.
let searchCall = Promise.resolve();

const isFull = ({ matches, heldChars }) => matches.length >= MATCHES_MAX || (matches.length > 0 && heldChars >= MATCHES_MAX_CHARS);

function searchProgress(search) {
  const { text, scanned, expected, matches, found, run, isAtEnd, atMs } = search;
  const total = Math.max(scanned, expected);
  const looked = isAtEnd ? counted(scanned, "record") : `${count(scanned)} of about ${counted(total, "record")}`;
  const stage = run ? "is running" : isAtEnd ? `ended at ${new Date(atMs).toLocaleTimeString()}` : "is stopped";
  const letters = view.read.dead_letter_sources.length ? sendable(matches).length : 0;
  return [
    element("div", { class: "bar" },
      note([
        "The search for ", code(text), ` ${stage}: ${looked} looked at, ${count(found)} found`,
        matches.length < found && `, ${count(matches.length)} of them still listed`, ".",
      ], ""),
      element("div", { class: "buttons" },
        letters && action("redrive-matches", `Redrive ${count(letters)} found`),
        !isAtEnd && (run ? action("stop-search", "Stop", "step-search") : action("continue-search", "Continue", "step-search")))),
    !isAtEnd && gauge("Records looked at", scanned, total),
    !isAtEnd && isFull(search) && note("The page holds no more matches. Continue drops these from the list, and finds the next.", "warn"),
  ];
}

function nothingFound({ list, query, isAtEnd, unreached, skipped }) {
  if (!isAtEnd) return note("Nothing is found so far. Records that it has not looked at may match.");
  const which = `No ${anyOf.format(Object.values(statesOf(list)))} record${query.partition && ` of partition ${query.partition}`}`;
  const deadLetter = view.read.settings.dead_letter;
  return note([
    `${which}${unreached.size ? " that was reached" : skipped ? " that could be read" : ""} has this text in its value, key, producer's headers or reason. `,
    "Finished records and details are not searched. ",
    deadLetter && ["Dead letters are in ", element("a", { href: `#/${deadLetter}` }, deadLetter), "."],
  ]);
}

function showSearch() {
  const { search } = view;
  const { matches, failure } = search;
  if (failure && !search.scanned) {
    show("searched");
    return showRecords(failureNote(failure));
  }

  const lastPage = Math.max(0, Math.ceil(matches.length / RECORDS_MAX) - 1);
  const page = (search.shownPage = Math.min(view.page, lastPage));
  show("searched", searchProgress(search), failure && failureNote(failure),
    unreachedNotes([...search.unreached.values()], "so matches may be missing"), damageNote(search.skipped, "so matches may be missing"));
  showRecords(!search.found && nothingFound(search), matches.slice(page * RECORDS_MAX, (page + 1) * RECORDS_MAX));
  showPager(page > 0, page < lastPage);
}

function startSearch(topic) {
  const { text, list } = view;
  const query = { ...listQuery(), search: text };
  const figures = states(topic.partitions.filter((one) => !query.partition || one.index === Number(query.partition)));
  const expected = sum(Object.keys(statesOf(list)), (state) => figures[state]);

  view.read = topic;
  view.search = { text, list, query, expected, token: "", scanned: 0, skipped: 0, found: 0, matches: [], heldChars: 0, unreached: new Map() };
  continueSearch();
}

// An answer that comes after a stop is dropped. The token has not moved, so nothing is missed.
async function continueSearch() {
  const { name, search } = view;
  const run = Symbol();
  const isStopped = () => view?.search !== search || search.run !== run;
  if (isFull(search)) view.page = 0;
  if (isFull(search) || !search.matches.length) Object.assign(search, { matches: [], heldChars: 0 });
  Object.assign(search, { run, failure: null });
  showSearch();

  await searchCall;
  while (!isStopped()) {
    const query = { ...search.query, page_token: search.token, max: MATCHES_MAX - search.matches.length };
    searchCall = jobs(name, search.list, query).catch((failure) => ({ failure }));
    const { failure, records, unreached, next, scanned, skipped } = await searchCall;
    if (isStopped()) return;

    if (!failure) {
      search.matches.push(...records);
      search.found += records.length;
      search.heldChars += JSON.stringify(records).length;
      search.scanned += scanned;
      search.skipped += skipped;
      for (const missed of unreached) search.unreached.set(missed.node, missed);
      Object.assign(search, { token: next, isAtEnd: !next, atMs: Date.now() });
    }
    // A search is too much work to be repeated for an outage that the topic's figures do not show.
    if (search.unreached.size) view.lacked ||= view.read.partitions.filter(isUnavailable).length || opened()?.unavailable;
    if (isOutage(failure) && !search.scanned) view.lacked = 1;
    if (failure || search.isAtEnd || isFull(search)) Object.assign(search, { run: null, failure });
    showSearch();
  }
}

function stopSearch() {
  view.search.run = null;
  showSearch();
}

function redriveMatches() {
  const { search, read } = view;
  stopSearch();
  askRedriveMatches(topics ?? [], read, { ...search, isComplete: search.isAtEnd && !search.unreached.size }, (sent) => {
    search.matches = search.matches.filter((job) => job !== sent);
  });
}

// A search may have taken minutes, so an order about one record reads only that one again.
async function followChange({ place, isPurge }) {
  const { name, search } = view;
  if (isPurge && view.keys) readKeys();
  if (!search || isPurge) return readRecords();

  const now = place && await oneJob(name, place).catch(() => null);
  if (now && !now.unreached.length) {
    const kept = now.records.filter((job) => search.list === "any" || job.state === search.list);
    search.matches = search.matches.flatMap((job) => (isAt(place)(job) ? kept.map((fresh) => ({ ...fresh, redriveFailure: job.redriveFailure })) : job));
  }
  if (view?.search === search) showSearch();
}

// A search looks at all states, unless the user has picked one.
function applySearchForm() {
  view.text = $("search").value;
  const unpicked = view.text ? "any" : null;
  choose(view.picked ?? unpicked);
}

// --- Opening and closing

export function showTopic(listed) {
  topics = listed;
  if (!view) return;
  showFigures();
  if (!opened()) return;
  readConsumers();
  readSchedules();
  readRedrive();
  rereadAfterOutage(opened());
}

// Takes the records' view from the address. What makes no sense there is dropped from it.
function restore(query) {
  const { tab, search: text = "" } = query;
  const [, partition, offset] = query.record?.match(/^(\d+):(\d+)$/) ?? [];
  $("search").value = text;
  $("newest").checked = Boolean(query.newest);

  const picked = [...Object.keys(LISTS), "any"].includes(tab) ? tab : null;
  Object.assign(view, { text, picked });
  if (text) choose(picked ?? "any", null, "", pageOf(query));
  else if (tab === "tail" || (tab === "one" && offset)) choose(tab, { partition, offset });
  else choose(picked, null, picked ? query.from : "");
}

// Without a name, it only closes the open topic.
export function openTopic(name, query) {
  const before = view?.name;
  view = name ? { name, openDetails: new Set() } : null;
  $("topic").close();
  if (!view) return $(`open-${before}`)?.focus();
  $("partition").value = query.partition ?? "";
  $("records-pager").hidden = true;
  for (const id of ["consumers", "records"]) show(id, note("Reading…"));
  show("redriven");
  show("schedules");
  show("keys");
  show("read-keys", "List keys");
  showTopic(topics);
  $("topic").showModal();
  $("topic").scrollTop = 0;
  restore(query);
}

function orderAboutRecord(order) {
  const letters = view.shown.filter(isAt(order));
  askAboutRecord(view.read, order, order.order === "redrive-one" && destinationWarnings(topics ?? [], view.name, letters));
}

function pick(list) {
  if (list === "tail") return chooseWithoutSearch(list);
  view.picked = list;
  view.text = $("search").value;
  choose(list);
}

$("close").onclick = $("topic").oncancel = (event) => {
  event.preventDefault();
  leaveTopic();
};
$("topic").onclick = ({ target: { dataset } }) => {
  if (dataset.order in RECORD_ORDERS) orderAboutRecord(dataset);
  if (dataset.order === "open") openRecord(view.name, view.shown.find(isAt(dataset)), view.text);
  if (dataset.order === "purge-key") askPurgeKey(view.keys.topic, view.keys.rows[dataset.row]);
  if (dataset.order === "stop-search") stopSearch();
  if (dataset.order === "continue-search") continueSearch();
  if (dataset.order === "redrive-matches") redriveMatches();
  if (dataset.order === "stop-redrive") stopRedrive(view.name);
  if (!["find", "why-delayed"].includes(dataset.order)) return;
  $("partition").value = "";
  chooseWithoutSearch(dataset.order === "find" ? "one" : "delayed", { ...dataset }).then(() => $("lists").scrollIntoView());
  $("reread").focus();
};
for (const button of $("lists").children) button.onclick = () => pick(button.id.replace("list-", ""));
$("search-form").onsubmit = (event) => {
  event.preventDefault();
  applySearchForm();
};
$("search").oninput = () => void (view.text && !$("search").value && applySearchForm());
$("newest").onchange = applySearchForm;
$("partition").onchange = () => {
  showFigures();
  choose(view.list === "one" ? "waiting" : view.list);
};
$("reread").onclick = () => {
  view.isRefused = false;
  readRecords();
};
$("read-keys").onclick = readKeys;
$("earlier").onclick = () => turn(-1);
$("later").onclick = () => turn(1);
$("produce").onclick = () => askProduce(opened());
$("pause-topic").onclick = () => askPause(opened());
$("purge").onclick = () => askPurge(opened());
$("redrive").onclick = () => askRedrive(view.name);
document.addEventListener("changed", ({ detail }) => view && followChange(detail ?? {}));
