// The commands that the page gives, each behind a confirmation.

import { skipRates } from "./figures.js";
import { ask, askAfter, counted, element, field, json, lines, note, request, topicPath, unreachedNotes } from "./parts.js";
import { KEY_MAX_CHARS, keyText, wholeText } from "./text.js";

const MIB = 1024 ** 2;
const input = (tag, attributes) => element(tag, { autocapitalize: "off", autocomplete: "off", spellcheck: false, ...attributes });

function parseHeaders(text) {
  const headers = new Map();
  for (const line of text.split("\n").filter((one) => one.trim())) {
    const at = line.indexOf("=");
    if (at < 1) throw new Error(`Write the header "${line}" as NAME=VALUE.`);
    if (headers.has(line.slice(0, at))) throw new Error(`The header "${line.slice(0, at)}" is there twice. Remove one.`);
    headers.set(line.slice(0, at), line.slice(at + 1));
  }
  return Object.fromEntries(headers);
}

// A dialog may stay open while its topic is deleted and made anew.
export async function checkSameTopic(name, id) {
  if ((await json("GET", topicPath(name))).id !== id) throw new Error(`${name} was deleted and created again since you asked. Nothing was changed.`);
}

export function askProduce({ name, children, settings }) {
  const [value, key] = [input("textarea", { rows: 4, required: "" }), input("input", {})];
  const headers = input("textarea", { rows: 2, placeholder: "NAME=VALUE, one a line" });
  const delay = input("input", { placeholder: "none, or as in 10m" });
  ask({
    title: `Produce a record to ${name}?`,
    verb: "Produce",
    body: [
      field("Value", value), field("Key", key), field("Headers", headers), field("Delay", delay),
      children.length && note(`The children of ${name} get it too.`, "warn"),
      settings.paused && note(`${name} is paused, so the record is blocked.`, "warn"),
    ],
    act: async () => {
      const record = { payload: value.value, key: key.value || null, headers: parseHeaders(headers.value), delay: delay.value.trim() };
      const [{ ok, partition, offset }] = await lines("POST", `${topicPath(name)}/records`, [record]);
      return note(ok ? "It is stored, and on its way to its partition." : `It is record ${offset} of partition ${partition}.`, "good");
    },
  });
}

async function purgeQuestion({ id, name, children }, route, parameters, subject) {
  const path = `${topicPath(name)}/${route}`;
  const { records, unreached } = await json("POST", `${path}?dry_run=true`, parameters);
  return {
    verb: "Purge",
    isGrave: true,
    change: { isPurge: true },
    body: [
      subject,
      note(`This ends ${counted(records, "record")}, in whatever state, and any that arrive until you confirm. It cannot be undone.`, ""),
      children.length && note("Its children keep theirs, and still get what they are owed."),
      unreachedNotes(unreached, "so its records are not counted and would stay"),
    ],
    act: async () => {
      await checkSameTopic(name, id);
      const purged = await json("POST", path, parameters).finally(() => skipRates(id));
      return note(`Purged ${counted(purged.records, "record")}.`, "good");
    },
  };
}

export const askPurge = (topic) => askAfter(`Purge ${topic.name}?`, () => purgeQuestion(topic, "purge"));

// JSON would take six bytes for a control character, which could exceed the limit of a body.
const base64 = (text) => btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

// The key goes in the body, since a long one does not fit into a URL.
export function askPurgeKey(topic, row) {
  const parameters = { key: row.key_encoding ? row.key : base64(row.key), key_encoding: "base64" };
  const subject = [
    note(["Only records with this key, in all partitions: ", keyText(row)], ""),
    // Keys that are cut alike in their list can be told apart here.
    row.key.length > KEY_MAX_CHARS && wholeText("The whole key", row.key),
  ];
  askAfter(`Purge one key of ${topic.name}?`, () => purgeQuestion(topic, "purge-key", parameters, subject));
}

export function askPause({ name, settings: { paused } }) {
  const verb = paused ? "Resume" : "Pause";
  ask({
    title: `${verb} ${name}?`,
    verb,
    body: note(paused ? "Consumers get its records again." : "Consumers get no more records. Produce and acks go on.", ""),
    act: async () => {
      const { unreached } = await json(paused ? "DELETE" : "POST", `${topicPath(name)}/pause`);
      return unreachedNotes(unreached, "and follows only once it hears of this");
    },
  });
}

// By route: the button's text, and what the command does.
export const RECORD_ORDERS = {
  "give-back": ["Give back", "It is ready again at once. A consumer that holds it loses its lease, but may still be working on it."],
  "dead-letter": ["Dead-letter", "It moves to the dead-letter topic, whoever holds it. A redrive brings it back."],
  "redrive-one": ["Redrive", "It goes back to the topic that it came from, with its key and its producer's headers, and leaves this one."],
  discard: ["Discard", "It counts as acked, whoever holds it, and is not delivered again. This cannot be undone."],
};

export const childrenNote = (to, children, what) =>
  children > 0 && note(`${counted(children, "child", "children")} of ${to} ${children === 1 ? "gets" : "get"} ${what} again.`, "warn");

export function askAboutRecord({ id, name }, { order, partition, offset }, warnings) {
  const [verb, effect] = RECORD_ORDERS[order];
  ask({
    title: `${verb} record ${offset} of ${name}/${partition}?`,
    verb,
    isGrave: order === "discard",
    body: [note(effect, ""), warnings],
    change: { place: { partition, offset } },
    act: async () => {
      await checkSameTopic(name, id);
      const answer = await request("POST", `${topicPath(name)}/${order}?partition=${partition}&offset=${offset}`);
      if (order !== "redrive-one") return null;

      const { to, children } = JSON.parse(answer);
      return [note(`It went back to ${to}.`, "good"), childrenNote(to, children, "it")];
    },
  });
}

export function askRebalancing(isPaused) {
  const verb = isPaused ? "Resume" : "Pause";
  ask({
    title: `${verb} rebalancing?`,
    verb,
    body: note(isPaused ? "The planner may start moves again." : "The planner starts no moves, not even for a decommission. Those that run go on.", ""),
    act: async () => void await request(isPaused ? "DELETE" : "POST", "cluster/pause"),
  });
}

export function askThrottle({ adaptive, bytes_per_s: bytesPerS }) {
  const modes = { adaptive: "Adaptive: slower when producers' latency rises", rate: "A fixed rate", unlimited: "Unlimited" };
  const mode = element("select", {}, Object.entries(modes).map(([value, text]) => element("option", { value }, text)));
  const rate = input("input", { type: "number", min: 0.001, step: "any", required: "", value: (!adaptive && bytesPerS / MIB) || "" });
  mode.value = adaptive ? "adaptive" : bytesPerS ? "rate" : "unlimited";
  mode.onchange = () => { rate.disabled = mode.value !== "rate"; };
  mode.onchange();
  ask({
    title: "Change how fast moves copy?",
    verb: "Set",
    body: [field("Limit", mode), field("MiB/s for each node", rate)],
    act: async () => {
      const limits = { adaptive: { adaptive: true }, rate: { bytes_per_s: Math.round(rate.value * MIB) }, unlimited: { bytes_per_s: 0 } };
      await json("PUT", "cluster/throttle", limits[mode.value]);
    },
  });
}
