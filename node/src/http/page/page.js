// The web page. It only reads, and what it reads enters the document as text, never as markup.

const REFRESH_MS = 2_000;
// After a slow refresh the page rests this many times as long, so that it never keeps a node busy.
const REST_FACTOR = 3;
const REST_MAX_MS = 15_000;
// Longer than a node waits for an owner or a leader.
const TIMEOUT_MS = 20_000;
// Rows of a table. Ages are asked for the topics in these rows only.
const ROWS_MAX = 25;
const FINISHED_MAX = 5;
// An age costs a disk read in each partition.
const AGE_KEPT_MS = 10_000;
// Partitions that the dialog shows and reads. Each read may bring 4 MiB.
const PARTITIONS_MAX = 12;
const RECORDS_MAX = 20;
// A record of 1 MiB would bury the others.
const TEXT_MAX_CHARS = 2_000;
const UNKNOWN = "–";

// Keeps a proxy's prefix. Drops a login, which fetch refuses in a URL, and /go, whose topics have no figures.
const BASE = location.origin + location.pathname.replace(/\/go\/$/, "/");

const state = {
  cluster: null, moves: null, topics: null, sampledMs: 0,
  page: 0, shown: [], ages: new Map(), askingAges: false,
  paused: false, denied: false, refreshing: false, timer: 0,
  opened: null, reading: null,
};

// --- Units

const sum = (list, of) => list.reduce((total, one) => total + of(one), 0);
const numbers = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const count = (value) => (value == null ? UNKNOWN : numbers.format(value < 100 ? value : Math.round(value)));
const atLeast = (value, partial) => (partial && value != null ? "≥ " : "") + count(value);

function scaled(value, units) {
  if (value == null) return UNKNOWN;
  const [unit, factor] = units.findLast(([, least]) => value >= least) ?? units[0];
  return `${count(value / factor)} ${unit}`;
}

const size = (bytes) => scaled(bytes, ["B", "KiB", "MiB", "GiB", "TiB"].map((unit, power) => [unit, 1024 ** power]));
const duration = (ms) => scaled(ms, [["ms", 1], ["s", 1e3], ["min", 6e4], ["h", 36e5], ["d", 864e5]]);

// --- Elements

const $ = (id) => document.getElementById(id);
const present = (children) => children.flat(Infinity).filter(Boolean);

function element(tag, attributes, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...present(children));
  return made;
}

const note = (text, tone = "muted") => element("p", { class: tone }, text);
const small = (text, tone = "") => text && element("small", { class: tone }, text);
const badge = (text, tone) => element("span", { class: `badge ${tone}` }, text);
const gauge = (label, value, max) => element("progress", { "aria-label": label, value, max: max || 1 });

// A head that begins with ">" marks a column of numbers.
function table(heads, rows) {
  const label = (column) => heads[column].replace(">", "");
  const cell = (tag, column, content) =>
    element(tag, { class: heads[column][0] === ">" ? "number" : "", "data-label": label(column) }, content);
  const row = (cells) => element("tr", {}, cells.map((content, column) => cell(column ? "td" : "th", column, content)));
  return element("table", {},
    element("thead", {}, element("tr", {}, heads.map((_, column) => cell("th", column, label(column))))),
    element("tbody", {}, rows.map(row)));
}

// Changes only what differs, so that a selection outlives a refresh.
function patch(parent, fresh) {
  [...fresh.childNodes].forEach((wanted, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(wanted.cloneNode(true));
    else if (old.cloneNode().isEqualNode(wanted.cloneNode())) patch(old, wanted);
    else old.replaceWith(wanted.cloneNode(true));
  });
  while (parent.childNodes.length > fresh.childNodes.length) parent.lastChild.remove();
}

// The focus follows a topic whose row has moved.
function show(id, ...children) {
  const focused = document.activeElement;
  patch($(id), element("div", {}, children));
  if (focused && !focused.isConnected) ($(focused.id) ?? $("filter")).focus({ preventScroll: true });
}

// --- Requests

class Failure extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

async function get(path) {
  let response, body;
  try {
    // The first request may wait for a person at the login prompt.
    const signal = state.cluster && !state.denied ? AbortSignal.timeout(TIMEOUT_MS) : null;
    response = await fetch(new URL(`v1/${path}`, BASE), { signal });
    body = await response.text();
  } catch {
    throw new Failure(0, "This node does not answer.");
  }
  if (response.ok) return body;
  const { status, headers } = response;
  if (status === 401) throw new Failure(status, "Log in with your user name and a password or token.");
  // A proxy's errors are not in our shape.
  const error = headers.get("Content-Type") === "application/json" && JSON.parse(body).error;
  const why = error?.message ? `${error.message} (${error.hint})` : `status ${status}`;
  throw new Failure(status, `${status === 403 ? "Not allowed" : "Request failed"}: ${why}`);
}

const getJson = async (path) => JSON.parse(await get(path));
const topicPath = (name) => `topics/${encodeURIComponent(name)}`;

// --- Nodes and moves

function nodeRow(node) {
  const { disk_used_bytes: used, disk_free_bytes: free } = node;
  const alive = node.status === "alive";
  return [
    [node.id, small(node.addr)],
    [
      alive && node.draining ? badge("draining", "warn") : badge(node.status, alive ? "good" : "bad"),
      small(node.held),
      node.failed_partitions && small(`failed partitions: ${node.failed_partitions}`, "bad"),
    ],
    node.role,
    node.version,
    free == null ? UNKNOWN : [`${size(used)} used, ${size(free)} free`, gauge("Disk used", used, used + free)],
    count(node.owned),
  ];
}

function showNodes() {
  const { members, local } = state.cluster;
  show("nodes",
    local && note("No leader answers. This is what this node knew last.", "warn"),
    table(["Node", "State", "Role", "Version", "Disk", ">Partitions"], members.map(nodeRow)));
}

function moveRow(move) {
  const { bytes_done: done, outcome } = move;
  const total = done + move.bytes_left;
  const freezeUs = move.freeze_us || move.frozen_for_us;
  return [
    [`${move.topic}/${move.partition}`, small(`${move.source} → ${move.target}`)],
    [
      outcome === "flipped" ? badge("done", "good") : badge((outcome || move.phase).replaceAll("_", " "), "warn"),
      small(move.last_error, "bad"),
      small(move.damage, "bad"),
    ],
    outcome ? size(done) : [`${size(done)} of ${size(total)}`, gauge("Copied", done, total)],
    move.bytes_per_s ? `${size(move.bytes_per_s)}/s` : UNKNOWN,
    [duration(move.elapsed_ms), move.eta_ms && small(`${duration(move.eta_ms)} left`)],
    freezeUs ? duration(freezeUs / 1_000) : UNKNOWN,
  ];
}

function showMoves() {
  const { moves, finished } = state.moves;
  const rows = [...moves.slice(0, ROWS_MAX), ...finished.slice(-FINISHED_MAX).reverse()].map(moveRow);
  show("moves",
    note(moves.length ? `${count(moves.length)} running` : "No partition is moving."),
    rows.length && table(["Partition", "Phase", "Copied", ">Speed", ">Time", ">Freeze"], rows));
}

// --- Topics

const settled = (partition) => partition.frontier + partition.acked_ahead;
const waiting = (partition) => Math.max(0, partition.hwm - settled(partition) - partition.in_flight);
const retries = (partition) => partition.delayed - partition.scheduled;
const ready = (partition) => Math.max(0, waiting(partition) - partition.delayed - partition.blocked - partition.spent);

// Rates compare partitions that answered both times, so an owner's return is no burst.
function sample(topics) {
  const nowMs = performance.now();
  const seconds = (nowMs - state.sampledMs) / 1_000;
  const before = new Map(state.topics?.map((topic) => [topic.id, topic.partitions]));
  const notDue = new Map(topics.flatMap((topic) => topic.children).map((child) => [child.id, child.not_due_records]));
  state.sampledMs = nowMs;
  state.topics = topics.map((topic) => {
    const old = before.get(topic.id);
    const known = topic.partitions.filter((one) => one.known);
    const twice = known.filter((one) => old?.[one.index]?.known);
    const total = (of) => (known.length ? sum(known, of) : null);
    const rate = (of) => (twice.length ? sum(twice, (one) => Math.max(0, of(one) - of(old[one.index]))) / seconds : null);
    return {
      ...topic,
      waiting: total(waiting),
      ready: total(ready),
      retry: total(retries),
      notDue: (notDue.get(topic.id) ?? 0) + sum(known, (one) => one.scheduled),
      oldestLeaseMs: known.reduce((most, one) => Math.max(most, one.oldest_lease_ms), 0),
      leased: total((one) => one.in_flight),
      spent: total((one) => one.spent),
      bytes: total((one) => one.bytes),
      unavailable: topic.partitions.filter((one) => !one.known || one.failure).length,
      producedPerS: rate((one) => one.hwm),
      ackedPerS: rate(settled),
    };
  });
}

function topicRow(topic) {
  const { name, unavailable, delay_ms: delayMs } = topic;
  return [
    [
      element("a", { id: `open-${name}`, href: `#/${name}` }, name),
      topic.attached && small(`fed by ${topic.parent}${delayMs ? ` after ${duration(delayMs)}` : ""}`),
      topic.dead_letter_missing && small(
        `dead-letter topic ${topic.settings.dead_letter} is missing; spent records waiting: ${atLeast(topic.spent, unavailable)}`, "bad"),
      unavailable && small(`${unavailable} of ${topic.partitions.length} partitions unavailable`, "bad"),
    ],
    atLeast(topic.waiting, unavailable),
    count(topic.ready),
    count(topic.retry),
    count(topic.notDue),
    duration(topic.waiting ? state.ages.get(topic.id)?.ms : null),
    count(topic.leased),
    duration(topic.leased ? topic.oldestLeaseMs : null),
    count(topic.producedPerS),
    count(topic.ackedPerS),
    size(topic.bytes),
  ];
}

function showTopics() {
  if (!state.topics) return;
  const [filter, order] = [$("filter").value.trim().toLowerCase(), $("order").value];
  const found = state.topics
    .filter((topic) => topic.name.toLowerCase().includes(filter))
    .sort((a, b) => (order !== "name" && b[order] - a[order]) || (a.name < b.name ? -1 : 1));
  const last = Math.ceil(found.length / ROWS_MAX) - 1;
  state.page = Math.max(0, Math.min(state.page, last));
  const first = state.page * ROWS_MAX;
  state.shown = found.slice(first, first + ROWS_MAX);
  const heads = ["Topic", ">Waiting", ">Ready", ">For retry", ">Not due", ">Oldest waiting", ">Leased", ">Oldest lease",
    ">Produced/s", ">Acked/s", ">Size"];
  if (found.length) show("topics", table(heads, state.shown.map(topicRow)));
  else if (state.topics.length) show("topics", note("No topic matches the filter."));
  else show("topics", note("No topics yet. Create one:"), element("pre", {}, "narad topic create orders --partitions 3"));
  show("range", `${count(first + 1)}–${count(first + state.shown.length)} of ${count(found.length)}`);
  $("pager").hidden = last < 1;
  // A button that is really disabled would lose the focus.
  $("previous").setAttribute("aria-disabled", state.page === 0);
  $("next").setAttribute("aria-disabled", state.page === last);
}

async function askAges() {
  if (state.askingAges) return;
  state.askingAges = true;
  const due = state.shown.filter((topic) => topic.waiting);
  state.ages = new Map(due.map(({ id }) => [id, state.ages.get(id)]));
  for (const { id, name } of due) {
    if (state.denied || state.ages.get(id)?.untilMs > performance.now()) continue;
    const age = await getJson(`${topicPath(name)}/age`).catch(() => null);
    state.ages.set(id, { ms: age?.oldest_waiting_ms, untilMs: performance.now() + AGE_KEPT_MS });
  }
  state.askingAges = false;
  showTopics();
}

function showSummary() {
  const { cluster: { members, leader }, topics } = state;
  const alive = members.filter((node) => node.status === "alive").length;
  const total = (field) => (topics.length && topics.every((one) => one[field] == null) ? null : sum(topics, (one) => one[field]));
  const unavailable = total("unavailable");
  const tile = (title, figure, detail, bad) =>
    element("div", {}, element("dt", {}, title), element("dd", { class: bad ? "bad" : "" }, figure, small(detail)));
  show("summary",
    tile("Nodes alive", `${alive} of ${members.length}`, leader ? `${leader} leads` : "no leader", !leader || alive < members.length),
    tile("Topics", count(topics.length),
      unavailable ? `partitions unavailable: ${count(unavailable)}` : `${size(total("bytes"))} on disk`, unavailable),
    tile("Records waiting", atLeast(total("waiting"), unavailable),
      `${count(total("ready"))} ready, ${count(total("retry"))} for retry; ${count(total("leased"))} leased`),
    tile("Produced/s", count(total("producedPerS")), `${count(total("ackedPerS"))} acked/s`));
}

// --- One topic

// An answer ends at 4 MiB, so large records take another try nearer the end.
async function newest(name, { index, start, hwm }) {
  let records = [];
  for (const most of [RECORDS_MAX, 3]) {
    const offset = Math.max(start, hwm - most);
    const lines = await get(`${topicPath(name)}/records?partition=${index}&offset=${offset}&max=${most}`);
    records = lines.split("\n").filter(Boolean).map((line) => JSON.parse(line));
    if (records.at(-1)?.offset >= hwm - 1) break;
  }
  return records;
}

function recordCard(record) {
  const cut = (text) => (text.length > TEXT_MAX_CHARS ? `${text.slice(0, TEXT_MAX_CHARS)}…` : text);
  const { partition, offset, key, payload } = record;
  return element("article", {},
    small([
      `${new Date(record.timestamp_ms).toLocaleString()} · partition ${partition} · offset ${offset}`,
      record.payload_encoding && " · binary, in base64",
      !payload && " · empty",
      payload.length > TEXT_MAX_CHARS && ` · cut from ${count(payload.length)} characters`,
      key && [record.key_encoding ? " · key in base64 " : " · key ", element("code", {}, cut(key))],
    ]),
    payload && element("pre", {}, cut(payload)));
}

function partitionRow(one) {
  const figures = [count(waiting(one)), count(ready(one)), count(retries(one)), count(one.in_flight), count(one.hwm), size(one.bytes)];
  return [
    [`Partition ${one.index}`, small(one.failure || (!one.known && "its owner does not answer"), "bad")],
    one.target ? `${one.owner} → ${one.target}` : one.owner,
    ...figures.map((figure) => (one.known ? figure : UNKNOWN)),
  ];
}

// Only on request: records that scroll away cannot be read.
async function readTopic() {
  const [name, wanted] = [state.opened, $("partition").value];
  const reading = (state.reading = Symbol());
  const isOutdated = () => state.reading !== reading;
  show("records", note("Reading…"));
  try {
    const { partitions } = await getJson(topicPath(name));
    if (isOutdated()) return;
    const all = partitions.filter((one) => !wanted || one.index === Number(wanted));
    const chosen = all.sort((a, b) => b.hwm - a.hwm).slice(0, PARTITIONS_MAX).sort((a, b) => a.index - b.index);
    show("partitions",
      all.length
        ? table(["Partition", "Owner", ">Waiting", ">Ready", ">For retry", ">Leased", ">Next offset", ">Size"], chosen.map(partitionRow))
        : note(`The partitions are 0 to ${partitions.length - 1}.`, "warn"),
      all.length > chosen.length && note(`The ${chosen.length} longest of ${count(all.length)} partitions. Enter a number to see another.`));
    let records = [];
    for (const partition of chosen.filter((one) => one.hwm > one.start && !one.failure)) {
      records.push(...await newest(name, partition));
      if (isOutdated()) return;
      records = records.sort((a, b) => b.timestamp_ms - a.timestamp_ms || b.offset - a.offset).slice(0, RECORDS_MAX);
    }
    show("records", note(records.length ? "Reading them here takes no lease." : "No records to show."), records.map(recordCard));
  } catch (failure) {
    if (!isOutdated()) show("records", note(failure.message, "bad"));
  }
}

function followAddress() {
  const before = state.opened;
  state.opened = location.hash.match(/^#\/([\w.-]+)$/)?.[1];
  state.reading = null;
  $("topic").close();
  if (!state.opened) return $(`open-${before}`)?.focus();
  show("topic-title", state.opened);
  show("partitions");
  $("partition").value = "";
  $("topic").showModal();
  readTopic();
}

function closeTopic() {
  history.replaceState(null, "", "#");
  followAddress();
}

// --- Refreshing

// A part that fails keeps its last figures, dimmed. Returns the failure, if any.
async function refreshPart(id, path, take) {
  const failure = await getJson(path).then(take).catch((error) => error);
  $(id).classList.toggle("stale", Boolean(failure));
  if (!failure) document.querySelector("main").hidden = false;
  return failure;
}

function showTrouble(failure) {
  $("trouble").hidden = !failure;
  $("summary").classList.toggle("stale", Boolean(failure));
  if (!failure) return show("updated", `as of ${new Date().toLocaleTimeString()}`);
  if (!state.cluster || !state.topics) show("updated");
  show("trouble-text", failure.message, state.topics && " Dimmed figures are out of date.");
  show("retry", failure.status === 401 ? "Log in" : "Try again");
}

async function refresh() {
  if (state.refreshing) return;
  state.refreshing = true;
  clearTimeout(state.timer);
  const beganMs = performance.now();
  const failure = (await Promise.all([
    refreshPart("nodes", "cluster/members", (cluster) => { state.cluster = cluster; showNodes(); }),
    refreshPart("moves", "cluster/moves", (moves) => { state.moves = moves; showMoves(); }),
    refreshPart("topics", "topics", ({ topics }) => { sample(topics); showTopics(); askAges(); }),
  ])).find(Boolean);
  state.refreshing = false;
  // Asking again would bring back the prompt that was just dismissed.
  state.denied = [401, 403].includes(failure?.status);
  const restMs = Math.min(REST_MAX_MS, REST_FACTOR * (performance.now() - beganMs));
  state.timer = setTimeout(refreshIfWatched, Math.max(REFRESH_MS, restMs));
  showTrouble(failure);
  if (state.cluster && state.topics) showSummary();
}

function refreshIfWatched() {
  if (!state.paused && !state.denied && !document.hidden) refresh();
}

function turnTo(page) {
  state.page = page;
  showTopics();
}

$("filter").oninput = $("order").onchange = () => turnTo(0);
$("previous").onclick = () => turnTo(state.page - 1);
$("next").onclick = () => turnTo(state.page + 1);
$("retry").onclick = refresh;
$("reread").onclick = $("partition").onchange = readTopic;
$("close").onclick = $("topic").oncancel = closeTopic;
$("pause").onclick = () => {
  state.paused = !state.paused;
  show("pause", state.paused ? "Resume updates" : "Pause updates");
  refreshIfWatched();
};
document.onvisibilitychange = refreshIfWatched;
window.onhashchange = followAddress;
followAddress();
refresh();
