// What both programs for Node.js do. contenders.py explains the variables and the output.
import { setTimeout as sleep } from "node:timers/promises";

export const mode = process.argv[2];
export const [host, port] = process.env.ADDRESS.split(":");
export const slots = Number(process.env.SLOTS);
export const jobs = Number(process.env.JOBS);
const step = Number(process.env.STEP);
const jobMs = Number(process.env.JOB_MS);
const isTimed = "TIMED" in process.env;
const nowMs = () => performance.timeOrigin + performance.now();

let done = 0;
let sum = 0;

function count(number) {
  sum += number;
  done += 1;
  if (done >= jobs) console.log("done", sum);
  else if (done % step === 0) console.log("step");
}

export async function enqueue(addOne, addMany) {
  const atOnce = mode === "single" ? 1 : 1000;
  for (let first = 0; first < jobs; first += atOnce) {
    const part = Array.from({ length: Math.min(atOnce, jobs - first) }, (_, at) => first + at);
    if (atOnce === 1) await addOne([first, nowMs()]);
    else await addMany(part.map((number) => [number, nowMs()]));

    part.forEach(count);
    if (jobMs) await sleep(jobMs);
  }
}

export async function handle({ data: [number, enqueuedMs] }) {
  if (isTimed) console.log("waited", nowMs() - enqueuedMs);
  if (jobMs) await sleep(jobMs);
  count(number);
}
