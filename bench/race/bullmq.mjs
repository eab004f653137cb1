// BullMQ in the race.
import { Queue, Worker } from "bullmq";
import { enqueue, handle, host, mode, port, slots } from "./jobs.mjs";

const connection = { host, port: Number(port) };

console.log("ready");
if (mode === "work") {
  new Worker(process.env.QUEUE, handle, { connection, concurrency: slots });
} else {
  // Finished jobs are deleted, as Narad's are.
  const defaultJobOptions = { removeOnComplete: true };
  const queue = new Queue(process.env.QUEUE, { connection, defaultJobOptions });
  await enqueue(
    (data) => queue.add("job", data),
    (all) => queue.addBulk(all.map((data) => ({ name: "job", data }))),
  );
  await queue.close();
}
