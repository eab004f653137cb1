import assert from "node:assert/strict";
import { test } from "node:test";
import { GapError, Queue } from "narad";
import { Balancer, Nodes, until } from "./support.mjs";

async function all(replay) {
  const jobs = [];
  for await (const job of replay) jobs.push(job.data);
  return jobs;
}

test("replay", async (t) => {
  const nodes = await Nodes.start(t, "1");
  const balancer = await Balancer.start(t, [nodes.url("n1")]);
  const { connection } = balancer;

  async function filled(name, count) {
    const queue = new Queue(name, { connection });
    await queue.create({ partitions: 1 });
    await queue.addBulk(Array.from({ length: count }, (_, data) => ({ data })));
    return queue;
  }

  await t.test("it reads a range, and leases nothing", async () => {
    const queue = await filled("range", 5);

    assert.deepEqual(await all(queue.replay(0, { from: 1, to: 4 })), [1, 2, 3]);
    assert.equal(await nodes.sum("range", "in_flight"), 0);
  });

  await t.test("it ends where the log ended when it began", async () => {
    const queue = await filled("ends", 2_500);

    let count = 0;
    for await (const job of queue.replay(0)) {
      if (job.offset === 0) await queue.add("late");
      count += 1;
    }
    assert.equal(count, 2_500);
  });

  await t.test("a time leaves out older jobs", async () => {
    const queue = await filled("times", 2);
    const { value: first } = await queue.replay(0).next();

    const from = (ms) => all(queue.replay(0, { fromTime: new Date(ms) }));
    assert.deepEqual(await from(first.timestampMs), [0, 1]);
    assert.deepEqual(await from(first.timestampMs + 3_600_000), []);
  });

  async function deleteJobs(name, count) {
    await nodes.narad(`narad consume ${name} --count ${count}`);
    await until(async () => {
      await nodes.narad(`narad topic trim ${name}`);
      return (await nodes.sum(name, "start")) === count;
    });
  }

  await t.test("a deleted offset says where to go on", async () => {
    const queue = await filled("deleted", 20);
    await deleteJobs("deleted", 20);

    const isGap = (error) => error instanceof GapError && error.nextOffset === 20;
    await assert.rejects(all(queue.replay(0, { from: 10 })), isGap);
    assert.deepEqual(await all(queue.replay(0)), []);
  });

  await t.test("a follower waits at the node, until its signal", async () => {
    const queue = await filled("followed", 0);
    const controller = new AbortController();
    const following = queue.replay(0, { follow: true, signal: controller.signal });
    const waitsAt = (offset) => (path) => path.includes(`offset=${offset}&max=2000&wait=`);

    const first = following.next();
    await until(() => balancer.paths.some(waitsAt(0)));
    await queue.add("new");
    assert.equal((await first).value.data, "new");

    const second = following.next();
    await until(() => balancer.paths.some(waitsAt(1)));
    controller.abort(new Error("enough"));
    await assert.rejects(second, /enough/);
  });

  await t.test("a follower beyond the end is told", async () => {
    const queue = await filled("beyond", 2);

    const isGap = (error) => error instanceof GapError && error.nextOffset === 2;
    await assert.rejects(all(queue.replay(0, { from: 5, follow: true })), isGap);
  });

  await t.test("a follower of a topic that was created again is told", async () => {
    const following = (await filled("replaced", 1)).replay(0, { follow: true });
    await following.next();

    await nodes.narad("narad topic delete replaced --yes");
    await filled("replaced", 3);

    const isGap = (error) => error instanceof GapError && error.nextOffset === 0;
    await assert.rejects(following.next(), isGap);
  });

  await t.test("a follower that began at an empty log is told of deleted jobs", async () => {
    const queue = await filled("emptied", 3);
    await deleteJobs("emptied", 3);
    await queue.add("kept");

    // The first answer is the one that the node would have given before the jobs came.
    const offsets = { "narad-next-offset": 0, "narad-start-offset": 0, "narad-end-offset": 0 };
    const headers = { "content-type": "application/x-ndjson", ...offsets };
    balancer.intercept = (path, outgoing) =>
      path.includes("/records?") &&
      !path.includes("wait=") &&
      outgoing.writeHead(200, headers).end();

    const isGap = (error) => error instanceof GapError && error.nextOffset === 3;
    await assert.rejects(queue.replay(0, { follow: true }).next(), isGap);
  });

  await t.test("a node that would hide gaps is too old", async () => {
    balancer.intercept = (path, outgoing) =>
      path.includes("/records?") &&
      outgoing.writeHead(200, { "content-type": "application/x-ndjson" }).end();

    await assert.rejects(all(new Queue("old", { connection }).replay(0)), { code: "tooOld" });
  });
});
