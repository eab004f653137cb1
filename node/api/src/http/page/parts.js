// What all parts of the page share. What it reads enters the document as text, never as markup.

// Longer than a node waits for an owner or a leader.
const TIMEOUT_MS = 20_000;
// A purge waits for the ingress WALs, and then for each owner.
const COMMAND_TIMEOUT_MS = 90_000;
const LISTED_MAX = 10;
export const UNKNOWN = "–";

// Keeps a proxy's prefix. Drops a login, which fetch refuses in a URL, and /go, whose topics have no figures.
const BASE = location.origin + location.pathname.replace(/\/go\/$/, "/");

// --- Units

export const sum = (list, of) => list.reduce((total, one) => total + of(one), 0);
const numbers = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
export const count = (value) => (value == null ? UNKNOWN : numbers.format(value < 100 ? value : Math.round(value)));
export const lowerBound = (figure, isPartial) => (isPartial && figure !== UNKNOWN ? `≥ ${figure}` : figure);
export const atLeast = (value, isPartial) => lowerBound(count(value), isPartial);
export const counted = (value, one, many = `${one}s`) => `${count(value)} ${value === 1 ? one : many}`;

// As in "partitions 1, 4 and 7". Of a long list, only the start is named.
export function listed(noun, items) {
  const more = items.length - LISTED_MAX;
  const named = present([items.slice(0, LISTED_MAX).map(String), more > 0 && `${count(more)} more`]);
  return `${noun}${items.length > 1 ? "s" : ""} ${new Intl.ListFormat("en-GB").format(named)}`;
}

const SIZE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB"].map((unit, power) => [unit, 1024 ** power]);
const TIME_UNITS = [["ms", 1], ["s", 1e3], ["min", 6e4], ["h", 36e5], ["d", 864e5]];

function scaled(value, units) {
  if (value == null) return UNKNOWN;
  const [unit, factor] = units.findLast(([, least]) => value >= least) ?? units[0];
  return `${count(value / factor)} ${unit}`;
}

export const size = (bytes) => scaled(bytes, SIZE_UNITS);
export const duration = (ms) => scaled(ms, TIME_UNITS);

// What somebody has set is not rounded: 25 h is "1 d 1 h".
export function exactDuration(ms) {
  const parts = TIME_UNITS.map(([unit, factor], at) => {
    const [, nextFactor] = TIME_UNITS[at + 1] ?? [null, Infinity];
    const amount = Math.floor((ms % nextFactor) / factor);
    return amount && `${count(amount)} ${unit}`;
  });
  return present(parts).reverse().join(" ");
}

export const exactSize = (bytes) => scaled(bytes, SIZE_UNITS.filter(([, factor]) => bytes % factor === 0));

// --- Elements

export const $ = (id) => document.getElementById(id);
export const present = (children) => children.flat(Infinity).filter(Boolean);

export function element(tag, attributes, ...children) {
  const made = ["svg", "path"].includes(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...present(children));
  return made;
}

export const note = (text, tone = "muted") => element("p", { class: tone }, text);
export const small = (text, tone = "") => text && element("small", { class: tone }, text);
export const code = (text) => element("code", {}, text);
export const badge = (text, tone) => element("span", { class: `badge ${tone}` }, text);
export const gauge = (label, value, max) => element("progress", { "aria-label": label, value, max: max || 1 });
export const field = (label, control) => element("label", { class: "field" }, element("span", {}, label), control);
export const pairs = (all) =>
  element("dl", { class: "pairs" }, all.map(([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, value))));

// A button that is really disabled would lose the focus.
export const enable = (id, isEnabled) => $(id).setAttribute("aria-disabled", !isEnabled);

// A head that begins with ">" marks a column of numbers.
export function table(heads, rows) {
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

// The focus follows a link or button that has moved. What is shown is a copy, so it cannot have listeners or be typed into.
export function show(id, ...children) {
  const focused = document.activeElement;
  patch($(id), element("div", {}, children));
  if (focused && !focused.isConnected) ($(focused.id) ?? $($("topic").open ? "reread" : "filter")).focus({ preventScroll: true });
}

// --- Requests

class Failure extends Error {
  // `code` is absent unless a node has answered.
  constructor(status, message, code) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

function refusal(status, error) {
  if (status === 401) return "Log in with your user name and a password or token.";
  if (error?.code === "unknownPath") return "This node's release cannot do this yet. Upgrade it.";
  const why = error?.message ? `${error.message} (${error.hint})` : `status ${status}`;
  if (error?.code === "unsupported") return `The cluster cannot do this yet: ${why}`;
  return `${status === 403 ? "Not allowed" : "Request failed"}: ${why}`;
}

// Until a request has succeeded, one may wait for a person at the login prompt.
let isLoggedIn = false;

export async function request(method, path, body) {
  let response, answer;
  try {
    const signal = isLoggedIn ? AbortSignal.timeout(method === "GET" ? TIMEOUT_MS : COMMAND_TIMEOUT_MS) : null;
    response = await fetch(new URL(`v1/${path}`, BASE), { method, body, signal, redirect: "manual" });
    answer = await response.text();
  } catch {
    throw new Failure(0, `This node does not answer.${method === "GET" ? "" : " It may have carried out the request."}`);
  }
  isLoggedIn = response.status !== 401;

  const isJson = /^application\/(x-nd)?json/.test(response.headers.get("Content-Type"));
  if (response.status === 204 || (response.ok && isJson)) return answer;
  if (response.ok || response.type === "opaqueredirect") {
    throw new Failure(0, "A proxy has answered in place of the node. Reload this page.");
  }

  // A proxy's errors are not in our shape.
  const error = response.headers.get("Content-Type") === "application/json" ? JSON.parse(answer).error : null;
  throw new Failure(response.status, refusal(response.status, error), error?.code);
}

export const json = async (method, path, body) => JSON.parse(await request(method, path, JSON.stringify(body)));
export const getJson = (path) => json("GET", path);
export const topicPath = (name) => `topics/${encodeURIComponent(name)}`;

export async function lines(method, path, values) {
  const answer = await request(method, path, values?.map((value) => `${JSON.stringify(value)}\n`).join(""));
  return answer.split("\n").filter(Boolean).map((line) => JSON.parse(line));
}

export const unreachedNotes = (unreached, consequence) =>
  unreached.map(({ node, reason }) => note(`Node ${node} was not reached, ${consequence}: ${reason}`, "warn"));

// --- Confirmations

const asking = { act: null, change: null, running: false, isStopped: false };

// `act` returns what there is to report. A failure leaves the form as it was typed.
// The document gets the event "changed" afterwards, with `change` as its detail.
export function ask({ title, body, verb, isGrave, act, change }) {
  if (asking.running) return;
  Object.assign(asking, { act, change, isStopped: false });
  show("ask-title", title);
  $("ask-body").replaceChildren(...present([body]));
  show("ask-outcome");
  show("confirm", verb);
  show("cancel", act ? "Cancel" : "Close");
  $("confirm").className = isGrave ? "grave" : "main";
  $("confirm").hidden = !act;
  $("ask").showModal();
  ($("ask-body").querySelector("input, select, textarea") ?? $("cancel")).focus();
}

// For a question that needs figures first. `prepare` returns the rest of it.
export async function askAfter(title, prepare) {
  const waiting = note("Counting…");
  ask({ title, body: waiting });
  const question = await prepare().catch((failure) => ({ body: note(failure.message, "bad") }));
  if (waiting.isConnected && $("ask").open) ask({ title, ...question });
}

// An `act` of many steps calls this before each. Returns false once the user has pressed Stop.
export function goOn(...progress) {
  show("ask-outcome", progress);
  show("cancel", "Stop");
  return !asking.isStopped;
}

async function carryOut(event) {
  event.preventDefault();
  if (asking.running || !asking.act) return;
  const { change } = asking;
  asking.running = true;
  enable("confirm", false);
  show("ask-outcome", note("Working…"));
  const [report, failure] = await asking.act().then((said) => [present([said])], (error) => [null, error]);
  asking.running = false;
  enable("confirm", true);
  if (report?.length === 0) {
    $("ask").close();
  } else if (report) {
    ask({ title: $("ask-title").textContent.replace(/\?$/, "") });
    show("ask-outcome", report);
  } else {
    $("ask").showModal();
    show("ask-outcome", note(failure.message, "bad"));
  }
  document.dispatchEvent(new CustomEvent("changed", { detail: change }));
}

// A command that is on its way keeps the dialog open, to say how it has ended.
function dismiss(event) {
  event.preventDefault();
  if (asking.running) asking.isStopped = true;
  else $("ask").close();
}

// When the address changes, a question is dropped. A command goes on, above the view that `open` brings.
export function changeView(open) {
  $("ask").close();
  open();
  if (asking.running) $("ask").showModal();
}

window.addEventListener("beforeunload", (event) => asking.running && event.preventDefault());
$("ask-form").onsubmit = carryOut;
$("cancel").onclick = $("ask").oncancel = dismiss;
