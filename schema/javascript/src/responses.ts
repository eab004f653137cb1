// Tells a node's responses from those of a proxy, whose default page may have any status and body.

import type { Problem } from "./errors.js";
import type { Reply } from "./exchange.js";

type Line = Record<string, unknown>;

interface Shape {
  statuses: number[];
  /** It has any number of JSON lines, and not just one value. */
  isBatch: boolean;
  fits: (line: Line) => boolean;
}

const NEWEST_SETTING = "key_max_leases";

const isTopic = (line: Line): boolean => typeof line.name === "string" && "partitions" in line;
const isOutcome = (line: Line): boolean =>
  typeof line.offset === "number" || line.ok === true || problemIn(line) !== undefined;
const isPurged = (line: Line): boolean =>
  typeof line.records === "number" && Array.isArray(line.unreached);
const isRedrive = (line: Line): boolean => typeof line.redrive === "object";

const SHAPES = {
  outcomes: { statuses: [200, 207], isBatch: true, fits: isOutcome },
  leases: { statuses: [200], isBatch: true, fits: (line) => "receipt_handle" in line },
  records: { statuses: [200], isBatch: true, fits: (line) => typeof line.offset === "number" },
  topic: { statuses: [200], isBatch: false, fits: isTopic },
  created: { statuses: [201], isBatch: false, fits: isTopic },
  cancelled: { statuses: [200], isBatch: false, fits: (line) => typeof line.outcome === "string" },
  keys: { statuses: [200], isBatch: false, fits: (line) => typeof line.unindexed === "number" },
  purged: { statuses: [200], isBatch: false, fits: isPurged },
  jobs: { statuses: [200], isBatch: false, fits: (line) => "next_page_token" in line },
  paused: { statuses: [200], isBatch: false, fits: (line) => Array.isArray(line.unreached) },
  redriving: { statuses: [202], isBatch: false, fits: isRedrive },
  redrive: { statuses: [200], isBatch: false, fits: isRedrive },
  redriven: { statuses: [200], isBatch: false, fits: (line) => typeof line.to === "string" },
  schedule: { statuses: [200], isBatch: false, fits: (line) => Array.isArray(line.next_runs_ms) },
  schedules: { statuses: [200], isBatch: false, fits: (line) => Array.isArray(line.schedules) },
  owners: { statuses: [200], isBatch: false, fits: (line) => Array.isArray(line.owners) },
  members: { statuses: [200], isBatch: false, fits: (line) => Array.isArray(line.members) },
} satisfies Record<string, Shape>;

export type Expected = keyof typeof SHAPES;

export function parseLines(text: string): unknown[] | undefined {
  try {
    return JSON.parse(`[${text.trimEnd().replaceAll("\n", ",")}]`);
  } catch {
    return undefined;
  }
}

export function isSuccess(expected: Expected, reply: Reply, lines: unknown[]): boolean {
  const { statuses, isBatch, fits } = SHAPES[expected];
  if (!statuses.includes(reply.status) || (!isBatch && lines.length !== 1)) return false;

  // Only its type sets an empty poll apart from an empty page, or an ack from any `{"ok":true}`.
  const type = isBatch ? "application/x-ndjson" : "application/json";
  if (!reply.headers["content-type"]?.startsWith(type)) return false;

  return lines.every((line) => typeof line === "object" && line !== null && fits(line as Line));
}

/**
 * Whether a topic's description comes from a node that lacks some of this package's settings. Such
 * a node would ignore them, and no response tells its release.
 */
export function isFromOldNode(expected: Expected, lines: unknown[]): boolean {
  if (expected !== "topic" && expected !== "created") return false;

  const { settings } = lines[0] as { settings?: Line };
  return settings?.[NEWEST_SETTING] === undefined;
}

/** Many gateways' errors have a code and a message too, but no hint. */
export function problemIn(line: unknown): Problem | undefined {
  const problem = (line as { error?: Problem } | null | undefined)?.error;
  return typeof problem?.code === "string" && "hint" in problem ? problem : undefined;
}
