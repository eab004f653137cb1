// The Node.js client of `narad-bench outage`. bench/src/outage/process.rs explains its input and
// output.
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "narad";

const topic = process.env.TOPIC;
const hasIds = process.env.WORKLOAD === "ids";
const jobMs = Number(process.env.JOB_MS);
const isFlood = process.env.WORKLOAD === "flood";
const queues = [];

function add(number) {
  if (!isFlood) {
    queues[0] ??= new Queue(topic, { dedupIds: hasIds });
    return queues[0].add(number, hasIds ? {} : { key: String(number) });
  }

  const turn = number % Number(process.env.PRODUCERS);
  queues[turn] ??= new Queue(topic, { connection: { callMs: Number(process.env.CALL_MS) } });
  return queues[turn].add(String(number).padEnd(Number(process.env.JOB_BYTES)));
}

async function produce(number) {
  try {
    await add(Number(number));
    console.log(`confirmed ${number}`);
  } catch (error) {
    console.error(`job ${number}: ${error}`);
    console.log(`failed ${number}`);
  }
}

async function handle(job) {
  console.log(`started ${job.data} ${job.partition}`);
  if (jobMs) await sleep(jobMs);
}

if (process.env.WORKLOAD !== "first" && !isFlood) {
  const concurrency = Number(process.env.SLOTS);
  new Worker(topic, handle, { concurrency, visibilityMs: Number(process.env.LEASE_MS) });
}

const input = createInterface({ input: process.stdin });
input.on("line", produce);
// The benchmark has gone, and an orderly end would wait for its nodes.
input.on("close", () => process.exit());
