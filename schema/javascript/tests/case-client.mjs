// The client for the table in schema/python/tests/outage_cases.toml, which explains its commands.
import { existsSync, writeSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "narad";

const topic = process.env.TOPIC;
const timeoutMs = Number(process.env.TIMEOUT_MS);
const dedupIds = process.env.DEDUP_IDS === "1";
const connection = { callMs: timeoutMs };
const queue = new Queue(topic, { connection, giveUpMs: timeoutMs, dedupIds });

const say = (line) => writeSync(1, `${line}\n`);
const nameOf = (value) => value.split(".", 1)[0];

async function handle(job) {
  const name = nameOf(job.data);
  say(`ran ${name} ${job.deliveries}`);

  while (name.includes("long") && !existsSync("go")) await sleep(50);
}

const commands = {
  add(key, value) {
    queue.add(value, { key: key || undefined }).then(
      () => say(`confirmed ${nameOf(value)}`),
      (error) => say(`failed ${nameOf(value)} ${error.message}`),
    );
  },
  work() {
    const worker = new Worker(topic, handle, { connection, concurrency: 8 });
    worker.done.catch((error) => say(`failed worker ${error.message}`));
  },
  block(timeMs) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, Number(timeMs));
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [verb, ...words] = line.split(" ");
  commands[verb](...words);
}
process.exit();
