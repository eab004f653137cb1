// Sends dead letters back, by the rules of `narad topic redrive`. A record is acked only after it is durable in its new
// place, so an interruption can duplicate records but loses none.

import { unfinished, waiting } from "./figures.js";
import { askAfter, code, count, counted, getJson, lines, note, show, sum, topicPath } from "./parts.js";

const BATCH_RECORDS = 200;
// Escapes can make a batch six times as long in JSON, which would be more than a node takes.
const BODY_CHARS = 1 << 20;
const VISIBILITY_MS = 120_000;
// Destinations that the question describes, and reasons that the report tells apart.
const NAMED_MAX = 10;
// What stands for a topic that the user may not see.
const HIDDEN = "(hidden)";

// Returns the topic that a record goes to, or why it stays. A consumer of the dead-letter topic could forge a story, so
// only a topic that sends its dead letters here counts.
function destination({ headers = {} }, sources) {
  const to = headers["narad.topic"] ?? (sources.length === 1 ? sources[0] : null);
  if (to === HIDDEN || !sources.includes(to)) {
    return { why: "No story names a topic that sends its dead letters here. Use narad topic redrive --to." };
  }
  if (headers["narad.first_topic"]) return { why: "After a second death, only narad topic redrive keeps the first origin." };
  return { to };
}

// Without the story, the time, the delay and the dedup id.
function renewed({ key, key_encoding, payload, payload_encoding, headers = {} }) {
  const kept = Object.entries(headers).filter(([name]) => !name.startsWith("narad."));
  return { key, key_encoding, payload, payload_encoding, headers: Object.fromEntries(kept) };
}

function* bodies(records) {
  let [first, chars] = [0, 0];
  for (const [index, record] of records.entries()) {
    const length = JSON.stringify(record).length;
    if (index > first && chars + length > BODY_CHARS) {
      yield records.slice(first, index);
      [first, chars] = [index, 0];
    }
    chars += length;
  }
  yield records.slice(first);
}

const handles = (records) => records.map(({ receipt_handle }) => ({ receipt_handle }));

// Says why so many records were not handed out, by the figures from before the redrive.
function withheld(partitions, records) {
  const causes = [["in_flight", "with consumers"], ["delayed", "delayed"], ["spent", "spent"]]
    .map(([figure, text]) => [sum(partitions, (one) => one[figure]), text]);
  causes.push([records - sum(causes, ([some]) => some), "held back by earlier records"]);
  return `Of these: ${causes.filter(([some]) => some > 0).map(([some, text]) => `${count(some)} ${text}`).join(", ")}.`;
}

class Redrive {
  moved = new Map();
  stayed = new Map();
  unacked = 0;
  // The leases of this partition's records that stay. Given back at once, they would be the next to come.
  held = [];

  constructor(from, targets, signal) {
    Object.assign(this, { from, targets, signal, path: topicPath(from.name) });
  }

  keep(record, why) {
    const told = this.stayed.has(why) || this.stayed.size < NAMED_MAX ? why : "There were further reasons.";
    this.stayed.set(told, (this.stayed.get(told) ?? 0) + 1);
    this.held.push(...handles([record]));
  }

  // Returns the records by the path that stores them.
  sort(records) {
    const routes = new Map();
    for (const record of records) {
      const { to, why } = destination(record, this.from.dead_letter_sources);
      const target = this.targets.get(to);
      if (!target) {
        this.keep(record, why ?? `There is no topic ${to}.`);
      } else if (target.delay_ms) {
        this.keep(record, `${to} is a delay child, which only narad topic redrive reaches.`);
      } else {
        const partition = target.partitions.find((one) => String(one.index) === record.headers?.["narad.partition"]);
        const path = `${topicPath(to)}/records${partition ? `?partition=${partition.index}` : ""}`;
        if (!routes.has(path)) routes.set(path, { to, records: [] });
        routes.get(path).records.push(record);
      }
    }
    return routes;
  }

  async move(to, path, records) {
    const outcomes = await lines("POST", path, records.map(renewed)).catch((error) => records.map(() => ({ error })));
    const stored = records.filter((record, index) => {
      const { ok, offset, error } = outcomes[index] ?? {};
      if (ok || offset != null) return true;
      this.keep(record, `Not confirmed by ${to}: ${error?.message ?? "the answer was cut short"}`);
      return false;
    });
    if (!stored.length) return;
    this.moved.set(to, (this.moved.get(to) ?? 0) + stored.length);
    this.unacked += stored.length;
    const acks = await lines("POST", `${this.path}/acks`, handles(stored));
    this.unacked -= acks.filter((one) => one.ok).length;
    // One whose lease has ended would come again, and go a second time.
    if (this.unacked) throw new Error("A lease has ended too early.");
  }

  // Takes no more than was there at the start, so that records which die again do not go round.
  async drain(partition) {
    let [left, renewedMs] = [waiting(partition) - partition.delayed - partition.spent, Date.now()];
    while (left > 0 && !this.signal.aborted) {
      if (this.held.length && Date.now() - renewedMs > VISIBILITY_MS / 3) {
        renewedMs = Date.now();
        await lines("POST", `${this.path}/extends?visibility=${VISIBILITY_MS}ms`, this.held);
      }
      // In an ordered topic, a record that stays must hold back the later ones of its key.
      const max = this.from.settings.ordered ? 1 : Math.min(left, BATCH_RECORDS);
      const query = `partition=${partition.index}&max=${max}&wait=2s&visibility=${VISIBILITY_MS}ms&consumer=redrive&redrive=true`;
      const leased = await lines("POST", `${this.path}/leases?${query}`);
      const later = leased.filter((one) => one.offset >= partition.hwm);
      this.held.push(...handles(later));
      for (const [path, { to, records }] of this.sort(leased.filter((one) => one.offset < partition.hwm))) {
        for (const body of bodies(records)) await this.move(to, path, body);
      }
      show("ask-outcome", note(`So far ${counted(sum([...this.moved.values()], Number), "record")} went back. Keep this tab open.`));
      left = later.length || !leased.length ? 0 : left - leased.length;
    }
  }

  // Returns the report. A partition that fails does not keep the others from going.
  async run() {
    const troubles = [];
    for (const partition of this.from.partitions) {
      const trouble = (failure) => troubles.push(`Partition ${partition.index}: ${failure.message}`);
      if (!partition.known) trouble(new Error(`Its records stay: ${partition.failure || "its owner does not answer"}.`));
      else if (!this.unacked) await this.drain(partition).catch(trouble);
      while (this.held.length) await lines("POST", `${this.path}/nacks?delay=0s`, this.held.splice(0, BATCH_RECORDS)).catch(trouble);
    }
    const rest = sum(this.from.partitions, unfinished) - sum([...this.moved.values(), ...this.stayed.values()], Number);
    const why = this.signal.aborted || troubles.length
      ? "The redrive stopped early."
      : `${withheld(this.from.partitions, rest)} Try later, or use narad topic redrive.`;
    return [
      !this.moved.size && note("No record went back.", "warn"),
      [...this.moved].map(([to, records]) => note(`${counted(records, "record")} went back to ${to}.`, "good")),
      [...this.stayed, ...(rest > 0 ? [[why, rest]] : [])].map(([text, records]) => note(`${count(records)} stayed. ${text}`, "warn")),
      this.unacked && note(`${count(this.unacked)} of those that went may be here still, and would go again.`, "bad"),
      troubles.slice(0, NAMED_MAX).map((text) => note(text, "bad")),
    ];
  }
}

async function survey(name) {
  const { topics } = await getJson("topics");
  const from = await getJson(topicPath(name));
  const sources = new Set(from.dead_letter_sources);
  return [from, new Map(topics.filter((one) => sources.has(one.name)).map((one) => [one.name, one]))];
}

function warnings({ name, children, settings, delay_ms: delayMs, at_quota: isAtQuota }) {
  return [
    children.length && `The children of ${name} get the records too, a second time if they had them: ${children.map((one) => one.name).join(", ")}.`,
    settings.paused && `${name} is paused, so the records wait there.`,
    isAtQuota && `${name} is at its quota, so its records stay.`,
    delayMs && `${name} is a delay child, so its records stay.`,
  ].filter(Boolean);
}

export const askRedrive = (name) => askAfter(`Redrive ${name}?`, async () => {
  const [from, targets] = await survey(name);
  const records = sum(from.partitions, waiting);
  if (from.settings.paused) return { body: note(`${name} is paused, so it hands out no records. Resume it first.`, "warn") };
  if (!records && from.partitions.every((one) => one.known)) return { body: note(`No record waits in ${name}.`) };
  const sources = from.dead_letter_sources;
  const warned = [...targets.values()].flatMap(warnings);
  return {
    verb: "Redrive",
    body: [
      note(`This sends up to ${counted(records, "waiting record")} back, each to the topic that it came from: ${
        sources.length > NAMED_MAX ? `one of ${count(sources.length)}` : sources.join(", ")}. They keep their keys and their producers' headers.`, ""),
      warned.slice(0, NAMED_MAX).map((text) => note(text, "warn")),
      warned.length > NAMED_MAX && note(`There are ${count(warned.length - NAMED_MAX)} more such warnings.`, "warn"),
      from.settings.max_deliveries && note(`A record that cannot go uses up one of its deliveries in ${name}.`, "warn"),
      note(["To choose records or another destination, use ", code("narad topic redrive"), "."]),
    ],
    act: async (signal) => {
      show("cancel", "Stop");
      return new Redrive(...await survey(name), signal).run();
    },
  };
});
