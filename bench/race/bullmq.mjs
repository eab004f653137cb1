// BullMQ in the race.
import { Queue, Worker } from "bullmq";
import { enqueue, handle, host, jobs, mode, port, slots } from "./jobs.mjs";

const connection = { host, port: Number(port) };

console.log("ready");
if (mode === "work" && "FAIL" in process.env) {
  const fail = () => Promise.reject(new Error("down"));
  const worker = new Worker(process.env.QUEUE, fail, { connection, concurrency: slots });

  const failed = new Set();
  worker.on("failed", (job) => failed.add(job.id).size === jobs && worker.close());
} else if (mode === "work") {
  new Worker(process.env.QUEUE, handle, { connection, concurrency: slots });
} else {
  // Finished jobs are deleted, as Narad's are.
  const defaultJobOptions = { removeOnComplete: true };
  if (process.env.BACKOFF_MS) {
    const backoff = { type: "fixed", delay: Number(process.env.BACKOFF_MS), jitter: 0.2 };
    Object.assign(defaultJobOptions, { attempts: 100, backoff });
  }

  const queue = new Queue(process.env.QUEUE, { connection, defaultJobOptions });
  await enqueue(
    (data) => queue.add("job", data),
    (all) => queue.addBulk(all.map((data) => ({ name: "job", data }))),
  );
  await queue.close();
}
