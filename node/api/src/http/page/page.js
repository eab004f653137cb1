// The web page's overview of nodes, moves and topics, and its refreshes.

import { address, keepInAddress, noteArrival, pageOf, pageParameter } from "./address.js";
import { ALL_TOPICS, STATE_HEADS, charts, pinnedText, pinning, sample, sampleNothing, stateCells, states, statesText } from "./figures.js";
import { showBanner, showMoves } from "./moves.js";
import { askRebalancing, askThrottle } from "./orders.js";
import { marks } from "./overview.js";
import {
  $, UNKNOWN, atLeast, badge, changeView, count, counted, duration, element, enable, exactDuration, gauge, getJson, lowerBound, note, present,
  show, size, small, sum, table, topicPath,
} from "./parts.js";
import { showFollowed } from "./redrive.js";
import { openTopic, openedName, showTopic } from "./topic.js";

const REFRESH_MS = 2_000;
// After a slow refresh the page rests this many times as long, so that it never keeps a node busy.
const REST_FACTOR = 3;
const REST_MAX_MS = 15_000;
// A node lists the members sooner, even without a leader. A paused one would look well until the request times out.
const MEMBERS_LATE_MS = 8_000;
// Rows of a table. Ages and consumers are asked for the topics in these rows only.
const ROWS_MAX = 25;
// An age costs a disk read in each partition.
const AGE_KEPT_MS = 10_000;

const state = {
  cluster: null, moves: null, topics: null,
  isBalancingPaused: null, throttle: null, askingPlanner: false, wantsAllMoves: false,
  page: 0, shown: [], ages: new Map(), askingAges: false, unattended: new Set(), withoutGrant: new Set(),
  paused: false, denied: false, refreshing: false, isOutdated: false, timer: 0,
};

// --- Outages

const names = (nodes) => new Intl.ListFormat("en-GB").format(nodes.map((node) => node.id));
const isDown = (node) => ["dead", "unreachable"].includes(node.trouble);

// Gives each node its `trouble`, which is null if it is well, and the `reports` of its peers about it.
function withTroubles({ members, leader, local }) {
  const reportsAbout = new Map(members.map((node) => [node.id, []]));
  for (const { id, suspects = [] } of members) {
    for (const { node, reason } of suspects) reportsAbout.get(node)?.push({ by: id, reason });
  }

  const describe = (node) => ({ ...node, reports: reportsAbout.get(node.id), trouble: node.health === "well" ? null : node.health });

  // A follower remembers its last leader, even if that one does not answer.
  return { members: members.map(describe), leader: local ? "" : leader, isCurrent: true };
}

function outageNotes({ members, leader }) {
  const dead = members.filter((node) => node.trouble === "dead");
  const unreachable = members.filter((node) => node.trouble === "unreachable");
  const observers = members.filter(({ id }) => unreachable.some((node) => node.reports.some(({ by }) => by === id)));
  const causes = present([
    unreachable.length && (leader
      ? `${names(unreachable)} ${unreachable.length > 1 ? "are" : "is"} unreachable`
      : `${names(observers)} cannot reach ${names(unreachable)}`),
    dead.length && `${names(dead)} ${dead.length > 1 ? "are" : "is"} dead`,
  ]).join(", and ");

  const down = members.filter(isDown);
  const jobsWait = down.some((node) => node.owned) && `${down.length > 1 ? "Their" : "Its"} jobs wait`;
  if (leader) return causes && note([element("strong", {}, `${causes}.`), jobsWait && ` ${jobsWait}.`], "");

  return note([
    element("strong", {}, causes ? `No leader: ${causes}.` : "No leader answers."),
    jobsWait ? ` ${jobsWait}, and topics cannot be changed.` : " Topics cannot be changed.",
    small("This is one node's view. If that node is cut off, the others may still have a leader."),
  ], "");
}

// --- Nodes and moves

function stateBadges({ trouble, draining }) {
  if (!state.cluster.isCurrent) return badge("unknown", "muted");
  if (!trouble && !draining) return badge("alive", "good");
  return [trouble && badge(trouble, "bad"), trouble && draining && " ", draining && badge("draining", "warn")];
}

function nodeRow(node) {
  const { disk_used_bytes: used, disk_free_bytes: free } = node;
  return [
    [node.id, small(node.addr)],
    [
      stateBadges(node),
      small(node.held),
      node.disk_hung && small("disk hangs: it refuses records", "bad"),
      node.disk_full && small("disk full: it refuses records", "bad"),
      node.reports.map(({ by, reason }) => small(`${by} routes around it: ${reason}`, node.trouble ? "bad" : "")),
      node.failed_partitions && small(`failed partitions: ${node.failed_partitions}`, "bad"),
    ],
    node.role === "leader" && !state.cluster.leader ? "voter" : node.role,
    node.version,
    [
      !free && !used ? UNKNOWN : [`${size(used)} used, ${size(free)} free`, gauge("Disk used", used, used + free)],
      node.disk_warning && small(node.disk_warning, "bad cause"),
    ],
    count(node.owned),
    node.load ? [size(node.load.bytes), node.load.discounted_bytes > 0 && small(`${size(node.load.bytes - node.load.discounted_bytes)} counted`)] : UNKNOWN,
    node.load ? count(node.load.records_per_hour / 3_600) : UNKNOWN,
    node.load ? `${size(node.load.written_bytes_per_s)}/s` : UNKNOWN,
  ];
}

// The dialogs cover the heading, and they have the buttons that must not be pressed in the wrong cluster.
function showPlace({ cluster, answered_by: node, user }) {
  const place = present([location.host, cluster && `cluster ${cluster.slice(0, 8)}`, node && `node ${node}`, user && `user ${user}`]);
  for (const id of ["place", "topic-place", "ask-place"]) show(id, place.join(" · "));
}

function showNodes() {
  const { members, leader, isCurrent } = state.cluster;
  for (const id of ["outage", "topic-outage"]) show(id, isCurrent && outageNotes(state.cluster));

  show("nodes",
    !leader && note("Without a leader, these figures may be missing or out of date.", "warn"),
    table(["Node", "State", "Role", "Version", "Disk", ">Partitions", ">Stored", ">Jobs/s", ">Written"], members.map(nodeRow)),
    note("Jobs/s and Written are means of about five minutes."));
}

function showAllMoves() {
  if (!state.moves) return;
  const { moves } = state.moves;
  const silent = state.cluster?.members.filter(isDown) ?? [];
  showMoves(state.moves, silent.map((node) => node.id), state.wantsAllMoves);

  showBanner("moving", moves);
  // A topic's dialog covers the page, so it has a banner of its own.
  showBanner("topic-moving", moves.filter((move) => move.topic === openedName()));
}

// These need a leader, so the refresh does not wait for them, and their failure is shown only here.
async function askPlanner() {
  if (state.askingPlanner) return;
  state.askingPlanner = true;
  const [pause, throttle] = await Promise.allSettled([getJson("cluster/pause"), getJson("cluster/throttle")]);
  Object.assign(state, { askingPlanner: false, isBalancingPaused: pause.value?.paused, throttle: throttle.value });
  const { adaptive, bytes_per_s: rate } = throttle.value ?? {};
  show("planner",
    pause.value
      ? element("span", { class: pause.value.paused ? "warn" : "" }, `Rebalancing is ${pause.value.paused ? "paused" : "on"}. `)
      : `Whether rebalancing is paused is not known. ${pause.reason.message} `,
    throttle.value
      ? `Copies are ${adaptive ? "adaptive" : rate ? `limited to ${size(rate)}/s a node` : "unlimited"}.`
      : `The throttle is not known. ${throttle.reason.message}`);
  show("rebalancing", state.isBalancingPaused ? "Resume rebalancing" : "Pause rebalancing");
  enable("rebalancing", pause.value);
  enable("throttle", throttle.value);
}

// --- Topics

const hasDueRecords = (topic) => topic.ready + topic.blocked > 0;
// Dead letters are meant to wait, and a topic that only feeds its children needs no consumer.
const mayLackConsumers = (topic) =>
  topic.ready > 0 && !topic.inFlight && !topic.dead_letter_sources.length && !(topic.settings.feed_only && topic.children.length);

function topicRow(topic) {
  const { name, unavailable, failedPerS, delay_ms: delayMs } = topic;
  return [
    [
      element("a", { id: `open-${name}`, href: `#/${name}` }, name),
      marks(topic),
      pinning(topic).slice(0, 1).map((one) => small(pinnedText(one), "warn")),
      topic.attached && small([
        `fed by ${topic.parent}`,
        delayMs && ` after ${exactDuration(delayMs)}`,
        topic.delayedInParent && `; ${count(topic.delayedInParent)} delayed there`,
      ]),
      mayLackConsumers(topic) && state.unattended.has(topic.id) && small("no consumers", "warn"),
      topic.dead_letter_missing && small(`dead-letter topic ${topic.settings.dead_letter} is missing, so spent records stay`, "bad"),
      unavailable && small(`${unavailable} of ${counted(topic.partitions.length, "partition")} unavailable`, "bad"),
    ],
    ...stateCells(topic, unavailable),
    lowerBound(duration(hasDueRecords(topic) ? state.ages.get(topic.id)?.ms : null), unavailable),
    lowerBound(duration(topic.inFlight ? topic.oldestLeaseMs : null), unavailable),
    atLeast(topic.producedPerS, unavailable),
    atLeast(topic.finishedPerS, unavailable),
    element("span", { class: failedPerS ? "bad" : "muted" }, atLeast(failedPerS, unavailable)),
    lowerBound(size(topic.bytes), unavailable),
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
  const heads = ["Topic", ...STATE_HEADS, ">Oldest due", ">Oldest lease", ">Produced/s", ">Finished/s", ">Failed/s", ">Size"];
  if (found.length) show("topics", table(heads, state.shown.map(topicRow)));
  else if (state.topics.length) show("topics", note("No topic matches the filter."));
  else show("topics", note("No topics yet. Create one:"), element("pre", {}, "narad topic create orders"));
  show("range", `${count(first + 1)}–${count(first + state.shown.length)} of ${count(found.length)}`);
  $("pager").hidden = last < 1;
  enable("previous", state.page > 0);
  enable("next", state.page < last);
}

async function askForConsumers({ id, name }) {
  const found = await getJson(`${topicPath(name)}/consumers`).catch((failure) => {
    // Each refusal would be a line in the audit log.
    if ([401, 403].includes(failure.status)) state.withoutGrant.add(id);
  });

  const hasNone = found && !found.consumers.length && !found.unreached.length;
  if (hasNone) state.unattended.add(id);
  else state.unattended.delete(id);
}

async function askAges() {
  if (state.askingAges) return;
  state.askingAges = true;
  const due = state.shown.filter(hasDueRecords);
  state.ages = new Map(due.map(({ id }) => [id, state.ages.get(id)]));
  state.unattended = new Set(due.filter(mayLackConsumers).map(({ id }) => id).filter((id) => state.unattended.has(id)));
  for (const topic of due) {
    const { id, name } = topic;
    if (state.denied || state.ages.get(id)?.untilMs > performance.now()) continue;
    const age = await getJson(`${topicPath(name)}/age`).catch(() => null);
    state.ages.set(id, { ms: age?.oldest_waiting_ms, untilMs: performance.now() + AGE_KEPT_MS });
    if (mayLackConsumers(topic) && !state.withoutGrant.has(id)) await askForConsumers(topic);
  }
  state.askingAges = false;
  showTopics();
}

const tile = (title, figure, detail, bad, warning) => element("div", {},
  element("dt", {}, title), element("dd", { class: bad ? "bad" : "" }, figure, small(detail), small(warning, "bad")));

function nodesTile({ members, leader, isCurrent }) {
  if (!isCurrent) return tile("Nodes alive", `? of ${members.length}`, "ask another node", true);

  const alive = members.filter((node) => !isDown(node));
  const sick = alive.filter((node) => node.trouble);
  const figure = `${alive.length} of ${members.length}${sick.length ? `, ${sick.length}\u00a0sick` : ""}`;

  const unsafe = members.filter((node) => node.disk_warning).map((node) => node.id);
  const hung = members.filter((node) => node.disk_hung).map((node) => node.id);
  const suspects = members.filter((node) => node.trouble && node.reports.length);
  const disksOf = (ids) => `the ${ids.length > 1 ? "disks" : "disk"} of ${ids.join(", ")}`;
  const warnings = [
    hung.length && `${disksOf(hung)} ${hung.length > 1 ? "hang" : "hangs"}`,
    suspects.length && `new records go around ${names(suspects)}`,
    unsafe.length && `${disksOf(unsafe)} can lose records`,
  ];

  const isBad = !leader || members.some((node) => node.trouble);
  return tile("Nodes alive", figure, leader ? `${leader} leads` : "no leader", isBad, present(warnings).join("; "));
}

function showSummary() {
  const { cluster, topics } = state;
  if (!cluster || !topics) return;

  const total = (field) => (topics.length && topics.every((one) => one[field] == null) ? null : sum(topics, (one) => one[field]));
  const unavailable = total("unavailable");
  const byState = statesText(states(topics.flatMap((one) => one.partitions)));
  const [produced, finished, failed] = ["producedPerS", "finishedPerS", "failedPerS"].map((rate) => atLeast(total(rate), unavailable));
  show("summary",
    nodesTile(cluster),
    tile("Topics", count(topics.length),
      !unavailable && `${size(total("bytes"))} on disk`, false, unavailable && `partitions unavailable: ${count(unavailable)}`),
    tile("Unfinished records", atLeast(total("unfinished"), unavailable), byState && unavailable ? `at least ${byState}` : byState),
    tile("Produced/s", produced, `${finished} finished/s, ${failed} failed/s`));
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
  for (const id of ["moving", "redrives", "summary", "charts", "topic-moving", "topic-charts", "partitions", "lists"]) $(id).classList.toggle("stale", Boolean(failure));
  show("topic-trouble", failure && note(`${failure.message} Dimmed figures are out of date.`, "bad"));
  if (!failure) return show("updated", `as of ${new Date().toLocaleTimeString()}`);
  if (!state.cluster || !state.topics) show("updated");
  show("trouble-text", failure.message, state.topics && " Dimmed figures are out of date.");
  show("retry", failure.status === 401 ? "Log in" : "Try again");
}

// Without an answer, nothing is known about any node's health.
function doubtNodes(failure) {
  if (!state.cluster) return;

  state.cluster.isCurrent = false;
  showNodes();
  showSummary();
  showTrouble(failure);
}

async function refreshNodes() {
  const lateTimer = setTimeout(doubtNodes, MEMBERS_LATE_MS, new Error("This node has not answered yet."));
  const failure = await refreshPart("nodes", "cluster/members", (cluster) => {
    state.cluster = withTroubles(cluster);
    showPlace(cluster);
    showNodes();
    showAllMoves();
  });
  clearTimeout(lateTimer);

  if (failure) doubtNodes(failure);
  return failure;
}

async function refresh() {
  if (state.refreshing) return;
  state.refreshing = true;
  state.isOutdated = false;
  clearTimeout(state.timer);
  const beganMs = performance.now();
  const failures = await Promise.all([
    refreshNodes(),
    refreshPart("moves", "cluster/moves", (moves) => { state.moves = moves; showAllMoves(); }),
    refreshPart("topics", "topics", ({ topics }) => { state.topics = sample(topics); showTopics(); askAges(); }),
  ]);
  const failure = failures.find(Boolean);
  if (failures.at(-1)) sampleNothing();
  else showTopic(state.topics);
  state.refreshing = false;
  // Asking again would bring back the prompt that was just dismissed.
  state.denied = [401, 403].includes(failure?.status);
  const restMs = Math.min(REST_MAX_MS, REST_FACTOR * (performance.now() - beganMs));
  state.timer = setTimeout(refreshIfWatched, Math.max(REFRESH_MS, restMs));
  showTrouble(failure);
  showSummary();
  show("charts", charts(ALL_TOPICS));
  if (!state.denied) askPlanner();
  if (!failure) showFollowed(openedName);
  if (state.isOutdated) refresh();
}

function refreshIfWatched() {
  if (!state.paused && !state.denied && !document.hidden) refresh();
}

function togglePause() {
  state.paused = !state.paused;
  show("pause", state.paused ? "Resume updates" : "Pause updates");
  $("topic-paused").hidden = !state.paused;
  refreshIfWatched();
}

// --- The address

function turnTo(page) {
  state.page = page;
  showTopics();

  const order = $("order").value;
  keepInAddress(null, { filter: $("filter").value, order: order !== "name" && order, page: pageParameter(state.page) });
}

function turnBy(pages) {
  turnTo(state.page + pages);
  $("topics-title").scrollIntoView();
}

// Behind a topic, the overview stays as it is.
function followAddress() {
  const { name, query } = address();
  noteArrival();
  if (!name) {
    $("filter").value = query.filter ?? "";
    $("order").value = query.order;
    $("order").value ||= "name";
    state.page = pageOf(query);
    showTopics();
  }

  changeView(() => openTopic(name, query));
  showAllMoves();
  showFollowed(openedName);
}

$("filter").oninput = $("order").onchange = () => turnTo(0);
$("previous").onclick = () => turnBy(-1);
$("next").onclick = () => turnBy(1);
$("all-moves").onclick = () => {
  state.wantsAllMoves = !state.wantsAllMoves;
  showAllMoves();
};
$("retry").onclick = refresh;
$("rebalancing").onclick = () => void (state.isBalancingPaused != null && askRebalancing(state.isBalancingPaused));
$("throttle").onclick = () => void (state.throttle && askThrottle(state.throttle));
$("pause").onclick = $("topic-resume").onclick = togglePause;
// A refresh that is running may have begun before the command.
document.addEventListener("changed", () => {
  state.isOutdated = true;
  refresh();
});
document.onvisibilitychange = refreshIfWatched;
window.onhashchange = followAddress;
followAddress();
refresh();
