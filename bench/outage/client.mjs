// The Node.js client of `narad-bench outage`. bench/src/outage/clients.rs explains its input and
// output.
import { createInterface } from "node:readline";
import { Queue, Worker } from "narad";

const topic = process.env.TOPIC;
const queue = new Queue(topic);

async function produce(number) {
  try {
    await queue.add(Number(number), { key: number });
    console.log(`confirmed ${number}`);
  } catch (error) {
    console.error(`job ${number}: ${error}`);
    console.log(`failed ${number}`);
  }
}

async function handle(job) {
  console.log(`started ${job.data} ${job.partition}`);
}

new Worker(topic, handle, { concurrency: Number(process.env.SLOTS) });

const input = createInterface({ input: process.stdin });
input.on("line", produce);
// The benchmark has gone, and an orderly end would wait for its nodes.
input.on("close", () => process.exit());
