// The worker for the table in schema/python/tests/worker_cases.toml, which explains its jobs.
import { execSync } from "node:child_process";
import { existsSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Postpone, Reject, Retry, Worker } from "narad";

const number = (name) => (name in process.env ? Number(process.env[name]) : undefined);
const delayMs = number("DELAY_MS");
const options = {
  concurrency: number("CONCURRENCY"),
  visibilityMs: number("VISIBILITY_MS"),
  timeLimitMs: number("TIME_LIMIT_MS"),
  ahead: number("AHEAD"),
};

let begun = 0;
let worker;

async function handle(job) {
  writeSync(1, `${job.topic} ${job.offset} ${job.deliveries}\n`);
  if (number("COUNT")) worker.close();
  if (++begun === number("DIE_IN")) process.kill(process.pid, "SIGKILL");

  const words = job.data.split(" ");
  if (words[0] === "stop") return process.kill(process.pid, "SIGTERM");
  if (words[0] === "block") execSync("until [ -e go ]; do sleep 0.05; done");

  if (["wait", "hang", "block"].includes(words[0])) {
    const signal = words.shift() === "hang" ? undefined : job.signal;
    while (!existsSync("go")) await sleep(50, undefined, { signal });
  }

  const [verb, ...rest] = words;
  const reason = rest.join(" ");
  if (verb === "fail") throw new Error(reason);
  if (verb === "retry") throw new Retry(reason, { delayMs });
  if (verb === "reject") throw new Reject(reason);
  if (verb === "postpone") throw new Postpone(delayMs);
}

for (const topics of process.argv.slice(2)) {
  try {
    worker = new Worker(topics, handle, options);
    await worker.done;
  } catch (error) {
    console.error(error.message);
    process.exitCode = 1;
    if (error.code === "handlersHung") process.exit();
  }
}
