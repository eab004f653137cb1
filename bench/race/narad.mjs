// Narad's package for Node.js in the race.
import { Queue, Worker } from "narad";
import { enqueue, handle, host, mode, port, slots } from "./jobs.mjs";

const connection = { servers: [`http://${host}:${port}`] };

console.log("ready");
if (mode === "work") {
  new Worker(process.env.QUEUE, handle, { connection, concurrency: slots });
} else {
  const queue = new Queue(process.env.QUEUE, { connection });
  await enqueue(
    (data) => queue.add(data),
    (all) => queue.addBulk(all.map((data) => ({ data }))),
  );
}
