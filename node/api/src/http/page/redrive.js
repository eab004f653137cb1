// Sends dead letters back. The cluster runs the redrive of a whole topic, so the tab may close.
// The matches of a search are sent by the tab, one after the other.

import { isUnavailable, unfinished } from "./figures.js";
import { checkSameTopic, childrenNote } from "./orders.js";
import { ask, askAfter, code, count, counted, element, gauge, getJson, goOn, json, listed, note, show, sum, topicPath } from "./parts.js";

// Destinations that the question describes.
const NAMED_MAX = 10;
// So many failures in a row have a common cause, as a missing grant or a full disk.
const FAILURES_IN_A_ROW_MAX = 10;
const FAILURES_SHOWN_MAX = 3;
const STATUSES = { running: "is running", cancelling: "is stopping", cancelled: "was stopped", completed: "has ended", failed: "has failed" };

export const redrivePath = (name) => `${topicPath(name)}/redrive`;
const isActive = (redrive) => ["running", "cancelling"].includes(redrive?.status);

// The redrives that this tab has seen running, by their topics, until their ends were seen there.
const followed = new Map();

export function follow(name, redrive) {
  if (isActive(redrive)) followed.set(name, redrive);
  else if (followed.get(name)?.started_at_ms <= redrive?.started_at_ms) followed.delete(name);
}

// `wanted` does not count the records of the partitions that are left out.
function outcome({ status, wanted, moved, left_out: leftOut }) {
  if (!leftOut.length) return `${STATUSES[status]}: ${count(moved)} of ${counted(wanted, "record")} moved.`;
  return `${STATUSES[status]}, but is incomplete: ${counted(moved, "record")} moved, and some partitions keep all theirs.`;
}

// A redrive whose topic was closed goes on in a banner of the overview.
export async function showFollowed(openedName) {
  for (const [name, before] of followed) {
    if (name === openedName() || !isActive(before)) continue;
    const { redrive } = await getJson(redrivePath(name)).catch((failure) => ({ redrive: failure.status !== 404 && before }));
    if (followed.get(name) !== before) continue;
    if (redrive) followed.set(name, redrive);
    else followed.delete(name);
  }

  const link = (name) => element("a", { id: `redriving-${name}`, href: `#/${name}` }, name);
  show("redrives", [...followed].map(([name, redrive]) => note(["The redrive of ", link(name), ` ${outcome(redrive)}`], "")));
}

export function redriveReport(redrive, topic) {
  if (!redrive) return null;
  const { status, wanted, moved, stayed, failure, waits_for: waitsFor, left_out: leftOut } = redrive;
  const since = new Date(redrive.started_at_ms).toLocaleString();
  const mayRepeat = leftOut.length && !isActive(redrive) && topic?.unfinished && !topic.unavailable;
  return [
    element("div", { class: "bar" },
      note(`The redrive of ${since} ${outcome(redrive)}`, leftOut.length ? "bad" : ""),
      status === "running" && element("button", { id: "stop-redrive", "data-order": "stop-redrive" }, "Stop")),
    isActive(redrive) ? gauge("Records moved", moved, wanted) : !moved && note("No record went back.", "warn"),
    waitsFor && note(`It waits: ${waitsFor}`, "warn"),
    failure && note(failure, "bad"),
    Object.entries(redrive.moved_by_topic).map(([to, records]) => note(`${counted(records, "record")} went back to ${to}.`, "good")),
    Object.entries(stayed).map(([why, records]) => note(`${count(records)} stayed. ${why}`, "warn")),
    leftOut.map((why) => note(`A partition was left out: ${why}`, "bad")),
    mayRepeat && note("All partitions answer now. Redrive again to send the rest.", "warn"),
  ];
}

// With 409 it has ended by itself, which the report then says.
export async function stopRedrive(name) {
  await json("DELETE", redrivePath(name))
    .catch((failure) => failure.status === 409 || ask({ title: `Stop the redrive of ${name}`, body: note(failure.message, "bad") }));
  document.dispatchEvent(new Event("changed"));
}

function warnings({ name, children, settings, delay_ms: delayMs, at_quota: isAtQuota }) {
  return [
    children.length && `The children of ${name} get the records too, a second time if they had them: ${children.map((one) => one.name).join(", ")}.`,
    settings.paused && `${name} is paused, so the records are blocked there.`,
    isAtQuota && `${name} is at its quota, so its records stay.`,
    delayMs && `${name} is a delay child, which takes its records at once, and only from a user who may alter it.`,
  ].filter(Boolean);
}

// `letters` narrows the destinations to those that their headers name.
export function destinationWarnings(topics, name, letters) {
  const mayGetOne = (topic) => !letters || letters.some(({ headers }) => (headers?.["narad.topic"] ?? topic.name) === topic.name);
  const warned = topics.filter((one) => one.settings.dead_letter === name && mayGetOne(one)).flatMap(warnings);
  return [
    warned.slice(0, NAMED_MAX).map((text) => note(text, "warn")),
    warned.length > NAMED_MAX && note(`${counted(warned.length - NAMED_MAX, "more such warning is", "more such warnings are")} not shown.`, "warn"),
  ];
}

export const askRedrive = (name) => askAfter(`Redrive ${name}?`, async () => {
  const [{ topics }, from, { redrive }] = await Promise.all(["topics", topicPath(name), redrivePath(name)].map(getJson));
  if (isActive(redrive)) return { body: note(`A redrive of ${name} runs already. Wait for its end, or stop it.`, "warn") };
  const records = sum(from.partitions, unfinished);
  if (from.settings.paused) return { body: note(`${name} is paused, so it hands out no records. Resume it first.`, "warn") };
  const unavailable = from.partitions.filter(isUnavailable).map((one) => one.index);
  if (!records && !unavailable.length) return { body: note(`${name} has no unfinished record.`) };
  const sources = from.dead_letter_sources;
  return {
    verb: "Redrive",
    body: [
      note(`This sends up to ${counted(records, "record")} back, each to the topic that it came from: ${
        sources.length > NAMED_MAX ? `one of ${count(sources.length)}` : sources.join(", ")}. They keep their keys and their producers' headers.`, ""),
      unavailable.length && note(`The records of ${listed("partition", unavailable)} are unavailable. They are not counted, and will stay.`, "bad"),
      destinationWarnings(topics, name),
      note(["It goes on if this tab is closed. To choose records or another destination, use ", code("narad topic redrive"), "."]),
    ],
    act: async () => {
      const started = await json("POST", redrivePath(name));
      follow(name, started.redrive);
    },
  };
});

// --- The matches of a search

// One that has failed is left out, since it may be stored already and would be stored twice.
export const sendable = (matches) => matches.filter((job) => job.state !== "in_flight" && !job.redriveFailure);

const isUnknown = (failure) => !failure.code || ["unknownOutcome", "timeout"].includes(failure.code);

function sentReport({ wanted, tried, destinations, failures, ending }) {
  const unknown = failures.filter(isUnknown);
  const refused = failures.filter((failure) => !isUnknown(failure));
  return [
    note(`${count(tried - failures.length)} of ${counted(wanted, "record")} went back.`, ""),
    [...destinations].map(([to, { records, children }]) => [
      note(`${counted(records, "record")} went back to ${to}.`, "good"),
      childrenNote(to, children, records === 1 ? "it" : "them"),
    ]),
    refused.length && note(`${counted(refused.length, "record was", "records were")} refused${refused.length > FAILURES_SHOWN_MAX ? ", among them" : ""}:`, "bad"),
    refused.slice(-FAILURES_SHOWN_MAX).map((failure) => note(failure.message, "bad")),
    unknown.map((failure) => note(`Whether 1 record went back is not known. ${failure.message}`, "bad")),
    tried < wanted && note(`${counted(wanted - tried, "record was", "records were")} not tried, ${ending}.`, "warn"),
  ];
}

async function sendEach(name, letters, onSent) {
  const account = { wanted: letters.length, tried: 0, destinations: new Map(), failures: [], ending: "since you stopped" };
  let failuresInARow = 0;

  for (const letter of letters) {
    const { wanted, tried, destinations, failures } = account;
    const progress = `${count(tried - failures.length)} of ${counted(wanted, "record")} sent back${failures.length ? `, ${count(failures.length)} failed` : ""}…`;
    if (!goOn(note(progress, ""), gauge("Records tried", tried, wanted))) break;

    account.tried += 1;
    try {
      const { to, children } = await json("POST", `${topicPath(name)}/redrive-one?partition=${letter.partition}&offset=${letter.offset}`);
      destinations.set(to, { children, records: 1 + (destinations.get(to)?.records ?? 0) });
      failuresInARow = 0;
      onSent(letter);
    } catch (failure) {
      failures.push(failure);
      letter.redriveFailure = failure.message;
      failuresInARow += 1;
      if (isUnknown(failure)) return { ...account, ending: "since that outcome is not known" };
      if (failuresInARow === FAILURES_IN_A_ROW_MAX) return { ...account, ending: `after ${failuresInARow} failures in a row` };
    }
  }
  return account;
}

export function askRedriveMatches(topics, { id, name }, { text, matches, isComplete }, onSent) {
  const letters = sendable(matches);
  const leftOut = matches.length - letters.length;
  ask({
    title: `Redrive ${counted(letters.length, "record")} of ${name}?`,
    verb: "Redrive",
    body: [
      note(["What the search for ", code(text), " has found goes back, each record to the topic that it came from."], ""),
      !isComplete && note("The search has not looked at every record, so more may match. Those stay.", "warn"),
      leftOut && note(`${counted(leftOut, "match is", "matches are")} left out: in flight, or tried before.`, "warn"),
      destinationWarnings(topics, name, letters),
      note(["This tab sends them, so keep it open. For very many, use ", code("narad topic redrive --search"), "."]),
    ],
    act: async () => {
      await checkSameTopic(name, id);
      return sentReport(await sendEach(name, letters, onSent));
    },
  });
}
