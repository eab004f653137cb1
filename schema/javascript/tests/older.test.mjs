import assert from "node:assert/strict";
import { test } from "node:test";
import { Queue, Reject, Worker } from "narad";
import { Balancer, Nodes, numbered, until } from "./support.mjs";

test("an older node behind the same balancer loses no ack and costs no delivery", async (t) => {
  const nodes = await Nodes.start(t, "1");
  await nodes.script(["add"], { NARAD: process.env.NARAD_BEFORE });
  const { connection } = await Balancer.start(t, [nodes.url("n1"), nodes.url("n2")]);

  const queue = new Queue("t", { connection });
  await queue.create({ visibilityMs: 3_600_000 });
  await queue.addBulk(numbered(3_000));

  const runs = [];
  const logged = new Set();
  const options = { connection, concurrency: 10, log: (message) => logged.add(message) };

  // Each stop gives a window back.
  while (runs.length < 3_000) {
    const last = Math.min(runs.length + 200, 3_000);
    const handle = (job) => runs.push(job) === last && void worker.close();
    const worker = new Worker("t", handle, options);
    await worker.done;
  }

  await until(async () => (await nodes.sum("t", "frontier")) === 3_000);
  assert.equal(new Set(runs.map((job) => job.data)).size, runs.length);
  assert.ok(runs.every((job) => job.deliveries === 1));
  assert.deepEqual([...logged], []);
});

test("an older node takes a nack and a reject", async (t) => {
  const nodes = await Nodes.start(t, "1");
  await nodes.script(["add"], { NARAD: process.env.NARAD_BEFORE });
  const connection = { servers: [nodes.url("n2")] };

  const queue = new Queue("t", { connection });
  await new Queue("dead", { connection }).create();
  await queue.create({ retryBackoff: "1h", maxDeliveries: 5, deadLetter: "dead" });
  await queue.addBulk(numbered(2));

  const handle = (job) => Promise.reject(job.data ? new Reject("never") : new Error("not now"));
  const worker = new Worker("t", handle, { connection, log: () => {} });
  await until(async () => (await nodes.sum("dead", "hwm")) === 1);
  await until(async () => (await nodes.sum("t", "delayed")) === 1);
  await worker.close();
});
