// BullMQ in the race. contenders.py explains the variables and the output.
import { Queue, Worker } from "bullmq";
import { setTimeout as sleep } from "node:timers/promises";

const mode = process.argv[2];
const [host, port] = process.env.ADDRESS.split(":");
const connection = { host, port: Number(port) };
const [jobs, slots, jobMs] = ["JOBS", "SLOTS", "JOB_MS"].map((name) => Number(process.env[name]));
const isTimed = "TIMED" in process.env;
const nowMs = () => performance.timeOrigin + performance.now();

let done = 0;
let sum = 0;

function count(number) {
  sum += number;
  done += 1;
  if (done === Math.floor(jobs / 10)) console.log("warm");
  else if (done >= jobs) console.log("done", sum);
}

async function enqueue(atOnce) {
  // Finished jobs are deleted, as Narad's are.
  const queue = new Queue(process.env.QUEUE, { connection, defaultJobOptions: { removeOnComplete: true } });
  for (let first = 0; first < jobs; first += atOnce) {
    const part = Array.from({ length: Math.min(atOnce, jobs - first) }, (_, at) => first + at);
    if (atOnce === 1) await queue.add("job", [first, nowMs()]);
    else await queue.addBulk(part.map((number) => ({ name: "job", data: [number, nowMs()] })));

    part.forEach(count);
    if (jobMs) await sleep(jobMs);
  }
  await queue.close();
}

async function handle({ data: [number, enqueuedMs] }) {
  if (isTimed) console.log("waited", nowMs() - enqueuedMs);
  if (jobMs) await sleep(jobMs);
  count(number);
}

console.log("ready");
if (mode === "work") new Worker(process.env.QUEUE, handle, { connection, concurrency: slots });
else await enqueue(mode === "single" ? 1 : 1000);
