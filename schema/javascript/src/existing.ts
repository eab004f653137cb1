// A topic's settings: their names, and how those of a topic that exists compare with `create`'s.

import { NaradError } from "./errors.js";
import type { TopicSettings } from "./types.js";
import { logToStandardError } from "./worker/text.js";

export const SETTINGS = [
  ...["partitions", "deleteAcked", "maxDeliveries", "deadLetter", "retryBackoff", "maxRate"],
  ...["ordered", "dedupUntilDone", "dedupWindowMs", "visibilityMs", "retentionMs"],
  ...["retentionBytes", "quotaBytes", "maxRecordBytes", "maxLeases"],
  ...["replaceWaiting", "fair", "keyMaxLeases"],
];
/** A program that counts on one of these would run wrongly, and no command can change them. */
export const ONLY_AT_CREATION = ["ordered", "replaceWaiting"];
/** For these, 0 asks for a default that only the node knows. */
const NEVER_ZERO = ["partitions", "visibilityMs", "maxRecordBytes", "maxLeases", "dedupWindowMs"];
const UNITS_MS: [RegExp, number][] = [
  [/^(ms|milli)/, 1],
  [/^s/, 1_000],
  [/^m/, 60_000],
  [/^h/, 3_600_000],
  [/^d/, 86_400_000],
];

export interface TopicLine {
  name: string;
  partitions: unknown[];
  settings: Record<string, unknown>;
}

function snakeCase(name: string): string {
  return name.replace(/[A-Z]/g, "_$&").toLowerCase();
}

export function settingFields(settings: TopicSettings): Record<string, unknown> {
  const fields = Object.entries(settings).map(([name, value]) => [snakeCase(name), value]);
  return Object.fromEntries(fields);
}

/** Throws if the topic can never become what was asked for, and logs any other difference. */
export function checkExisting(topic: TopicLine, wanted: TopicSettings): void {
  const found: TopicLine["settings"] = { ...topic.settings, partitions: topic.partitions.length };
  const lasting: string[] = [];
  const changeable: string[] = [];

  for (const [name, value] of Object.entries(wanted)) {
    if (value === undefined || value === null) continue;
    if (value === 0 && NEVER_ZERO.includes(name)) continue;

    const actual = found[snakeCase(name)];
    if (meaningOf(name, value) === meaningOf(name, actual)) continue;

    const shown = JSON.stringify(actual);
    const difference = `${name} is ${shown}, not ${JSON.stringify(value)}`;
    (ONLY_AT_CREATION.includes(name) ? lasting : changeable).push(difference);
  }

  const fact = `topic ${topic.name} exists, and differs`;
  if (lasting.length > 0) {
    const message = `${fact} in what only a creation can set: ${lasting.join("; ")}`;
    const hint = "use another name, or delete the topic once its jobs are done";
    throw new NaradError("topicExists", message, hint);
  }
  if (changeable.length > 0) {
    logToStandardError(`${fact} from what was asked for: ${changeable.join("; ")}`);
  }
}

/** A node has its own spelling: `5s` comes back as `5s..5s`, and `5/m` as `5/min`. */
function meaningOf(name: string, value: unknown): unknown {
  if (!value) return undefined;
  if (name !== "maxRate" && name !== "retryBackoff") return value;

  const text = String(value).toLowerCase().replaceAll(" ", "");
  if (/^(off|none|0)$/.test(text)) return undefined;
  if (name === "maxRate") return text.replace(/(\/.).*/, "$1");

  const [shortest = "", longest = shortest] = text.split(/\.{2,}/);
  return `${durationMs(shortest)}..${durationMs(longest)}`;
}

function durationMs(text: string): number {
  let totalMs = 0;
  for (const [, count, unit = ""] of text.matchAll(/([\d.]+)([a-z]+)/g)) {
    const unitMs = UNITS_MS.find(([pattern]) => pattern.test(unit))?.[1];
    totalMs += Number(count) * (unitMs ?? NaN);
  }
  return Math.round(totalMs);
}
