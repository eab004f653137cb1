import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "narad";
import { Balancer, Nodes, until } from "./support.mjs";

test("lost jobs", async (t) => {
  const nodes = await Nodes.start(t, "1");
  const { connection } = nodes;

  async function queueOf(name, settings, jobs) {
    const queue = new Queue(name, { connection });
    await queue.create({ partitions: 1, ...settings });
    await queue.addBulk(jobs);
    return queue;
  }

  /** Cancels the first of two jobs while `stuck` runs it. */
  async function cancelFirst(name, stuck, options = {}) {
    const jobs = ["stuck", "next"].map((data) => ({ data, dedupId: data }));
    const queue = await queueOf(name, { dedupUntilDone: true, visibilityMs: 600 }, jobs);

    const events = [];
    const lines = [];
    const handle = (job) => {
      events.push(job.data);
      return job.data === "stuck" && stuck(job, events);
    };
    const log = (...line) => lines.push(line);
    const worker = new Worker(name, handle, { connection, stopLostJobs: true, log, ...options });

    await until(() => events.length > 0);
    await queue.cancel("stuck");
    return { worker, events, lines };
  }

  await t.test("a cancel aborts the signal with one line, and the next job starts", async () => {
    const stuck = ({ signal }) => sleep(600_000, undefined, { signal });
    const { worker, events, lines } = await cancelFirst("aborted", stuck);

    await until(() => events.includes("next"));
    await worker.close();

    assert.equal(lines.length, 1);
    assert.match(lines[0][0], /has lost its lease, and is stopped/);
    assert.equal(lines[0][1], undefined);
  });

  await t.test("a handler that reads its signal late keeps its slot until then", async () => {
    await queueOf("witness", {}, [{ data: 0 }]);
    const stuck = async (job, events) => {
      await until(() => job.leaseLost);

      // A new worker needs more calls for its first job than this one would for the next.
      const witness = new Worker("witness", () => void witness.close(), { connection });
      await witness.done;
      events.push(job.signal.reason.message.split(":")[0]);
    };
    const { worker, events } = await cancelFirst("late", stuck);

    await until(() => events.includes("next"));
    await worker.close();

    assert.deepEqual(events, ["stuck", "the job has lost its lease", "next"]);
  });

  await t.test("a job that is cancelled behind its key never starts", async (t) => {
    const settings = { ordered: true, dedupUntilDone: true, visibilityMs: 3_600_000 };
    const queue = await queueOf("behind", settings, [{ data: "a", key: "k", dedupId: "a" }]);
    const started = [];
    const handle = ({ data, signal }) => {
      started.push(data);
      return data === "a" && sleep(600_000, undefined, { signal });
    };

    // The worker learns of the first cancel only when the second job waits behind it.
    const balancer = await Balancer.start(t, [nodes.url("n1")]);
    balancer.holds = /extends/;
    const options = { stopLostJobs: true, concurrency: 3, log: () => {} };
    const held = { ...balancer.connection, callMs: 600_000 };
    const worker = new Worker("behind", handle, { ...options, connection: held });
    await until(() => balancer.release);

    await queue.cancel("a", { key: "k" });
    await queue.add("b", { key: "k", dedupId: "b" });
    await until(async () => (await nodes.sum("behind", "in_flight")) === 1);
    assert.equal(await queue.cancel("b", { key: "k" }), "running");
    balancer.release();

    await queue.add("c", { key: "k" });
    await until(() => started.includes("c"));
    await worker.close();
    assert.deepEqual(started, ["a", "c"]);
  });

  await t.test("a handler that never ends hangs once its time limit has passed", async () => {
    const stuck = () => new Promise(() => undefined);
    const { worker, events } = await cancelFirst("hung", stuck, { timeLimitMs: 1_000 });

    await assert.rejects(worker.done, { code: "handlersHung" });
    assert.deepEqual(events, ["stuck"]);
  });
});
