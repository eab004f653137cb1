// Starts, shows and stops the redrive of a dead-letter topic. The cluster runs it, so the tab may close.

import { unfinished } from "./figures.js";
import { ask, askAfter, code, count, counted, element, gauge, getJson, json, note, sum, topicPath } from "./parts.js";

// Destinations that the question describes.
const NAMED_MAX = 10;
const STATUSES = { running: "is running", cancelling: "is stopping", cancelled: "was stopped", completed: "has ended", failed: "has failed" };

export const redrivePath = (name) => `${topicPath(name)}/redrive`;
const isActive = (redrive) => ["running", "cancelling"].includes(redrive?.status);

export function redriveReport(redrive) {
  if (!redrive) return null;
  const { status, wanted, moved, stayed, failure, waits_for: waitsFor } = redrive;
  const since = new Date(redrive.started_at_ms).toLocaleString();
  return [
    element("div", { class: "bar" },
      note(`The redrive of ${since} ${STATUSES[status]}: ${count(moved)} of ${counted(wanted, "record")} moved.`, ""),
      status === "running" && element("button", { id: "stop-redrive", "data-order": "stop-redrive" }, "Stop")),
    isActive(redrive) ? gauge("Records moved", moved, wanted) : !moved && note("No record went back.", "warn"),
    waitsFor && note(`It waits: ${waitsFor}`, "warn"),
    failure && note(failure, "bad"),
    Object.entries(redrive.moved_by_topic).map(([to, records]) => note(`${counted(records, "record")} went back to ${to}.`, "good")),
    Object.entries(stayed).map(([why, records]) => note(`${count(records)} stayed. ${why}`, "warn")),
    redrive.left_out.map((why) => note(`A partition keeps its records: ${why}`, "bad")),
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

export const askRedrive = (name) => askAfter(`Redrive ${name}?`, async () => {
  const [{ topics }, from, { redrive }] = await Promise.all(["topics", topicPath(name), redrivePath(name)].map(getJson));
  if (isActive(redrive)) return { body: note(`A redrive of ${name} runs already. Wait for its end, or stop it.`, "warn") };
  const records = sum(from.partitions, unfinished);
  if (from.settings.paused) return { body: note(`${name} is paused, so it hands out no records. Resume it first.`, "warn") };
  if (!records && from.partitions.every((one) => one.known)) return { body: note(`${name} has no unfinished record.`) };
  const sources = from.dead_letter_sources;
  const warned = topics.filter((one) => one.settings.dead_letter === name).flatMap(warnings);
  return {
    verb: "Redrive",
    body: [
      note(`This sends up to ${counted(records, "record")} back, each to the topic that it came from: ${
        sources.length > NAMED_MAX ? `one of ${count(sources.length)}` : sources.join(", ")}. They keep their keys and their producers' headers.`, ""),
      warned.slice(0, NAMED_MAX).map((text) => note(text, "warn")),
      warned.length > NAMED_MAX && note(`${counted(warned.length - NAMED_MAX, "more such warning is", "more such warnings are")} not shown.`, "warn"),
      note(["It goes on if this tab is closed. To choose records or another destination, use ", code("narad topic redrive"), "."]),
    ],
    act: async () => {
      await json("POST", redrivePath(name));
    },
  };
});
