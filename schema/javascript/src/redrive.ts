// Sends dead letters back. Nothing is resent after a lost answer: a repeat could store a job twice,
// or also take the jobs that have failed again since.

import { setTimeout as sleep } from "node:timers/promises";
import { checkNames, checkWhole } from "./checks.js";
import { pauseMs } from "./cluster.js";
import { mayHaveHappened, RedriveError, UnknownOutcomeError } from "./errors.js";
import { callTopic, type Source } from "./source.js";
import type { Abortable, Replayed } from "./types.js";

interface RedriveLine {
  status: "running" | "cancelling" | "cancelled" | "completed" | "failed";
  started_at_ms: number;
  moved: number;
  stayed: Record<string, number>;
  left_out: string[];
  waits_for: string | null;
  failure: string | null;
}

type Latest = { redrive: RedriveLine | null };

function recordsSeen({ moved, stayed }: RedriveLine): number {
  return Object.values(stayed).reduce((total, records) => total + records, moved);
}

/** A large redrive may take any time, so `giveUpMs` bounds only the time without progress. */
async function untilEnded(
  source: Source,
  started: RedriveLine,
  signal: AbortSignal | undefined,
): Promise<RedriveLine> {
  const request = { method: "GET", path: "/redrive", expects: "redrive", signal } as const;
  let last = started;
  let progressAtMs = performance.now();

  for (let looks = 0; last.status === "running" || last.status === "cancelling"; looks++) {
    if (performance.now() - progressAtMs > source.giveUpMs) {
      throw new Error(`it goes on, but waits: ${last.waits_for ?? "no job has moved lately"}`);
    }
    await sleep(pauseMs(looks), undefined, { signal });

    const { redrive } = (await callTopic(source, request)).lines[0] as Latest;
    if (redrive?.started_at_ms !== started.started_at_ms) throw new Error("its report is gone");
    if (recordsSeen(redrive) !== recordsSeen(last)) progressAtMs = performance.now();
    last = redrive;
  }
  return last;
}

/** Even a completed redrive may have passed over jobs and whole partitions. */
function shortfalls({ status, failure, stayed, left_out }: RedriveLine): string[] {
  const ending = status === "completed" ? [] : [failure ?? "it was cancelled"];
  const kept = Object.entries(stayed).map(([why, records]) => `${records} stayed: ${why}`);
  return [...ending, ...kept, ...left_out];
}

export async function redrive(source: Source, options: Abortable): Promise<number> {
  checkNames("redrive", options, ["signal"]);
  const { signal } = options;

  const request = { method: "POST", path: "/redrive", expects: "redriving", signal } as const;
  const answer = await callTopic(source, request, mayHaveHappened);
  const { redrive: started } = answer.lines[0] as { redrive: RedriveLine };

  // The cluster runs it from here on, so no failure to watch it means that it has failed.
  const ended = await untilEnded(source, started, signal).catch((cause: Error) => {
    const message = `the redrive has started, but its end is not known: ${cause.message}`;
    throw new UnknownOutcomeError(message, { cause });
  });

  const reasons = shortfalls(ended);
  if (reasons.length > 0) throw new RedriveError(ended.moved, reasons);
  return ended.moved;
}

export async function redriveJob(
  source: Source,
  job: Pick<Replayed, "partition" | "offset">,
  options: Abortable,
): Promise<string> {
  checkNames("redriveJob", options, ["signal"]);
  const partition = checkWhole("partition", job.partition, 0, 2 ** 32 - 1);
  const offset = checkWhole("offset", job.offset, 0, Number.MAX_SAFE_INTEGER);

  const path = `/redrive-one?partition=${partition}&offset=${offset}`;
  const request = { method: "POST", path, expects: "redriven", signal: options.signal } as const;
  const answer = await callTopic(source, request, mayHaveHappened);

  return (answer.lines[0] as { to: string }).to;
}
