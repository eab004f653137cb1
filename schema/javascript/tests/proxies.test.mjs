// What stands between the package and a node: a proxy's own responses, and the pool of connections.
import assert from "node:assert/strict";
import { test } from "node:test";
import timers from "node:timers/promises";
import { Queue, Worker } from "narad";
import { Balancer, Nodes, start, until } from "./support.mjs";

const JSON_TYPE = { "content-type": "application/json" };
const LINES_TYPE = { "content-type": "application/x-ndjson" };
const PAGES = [
  [200, { "content-type": "text/html" }, "<html>We are back soon.</html>"],
  [200, JSON_TYPE, '{"ok":true}'],
  [200, JSON_TYPE, ""],
  [200, JSON_TYPE, "null"],
  [200, LINES_TYPE, '{"status":"maintenance"}'],
  [202, LINES_TYPE, '{"ok":true}'],
  [302, { location: "/login" }, ""],
  [404, JSON_TYPE, '{"error":{"code":"NotFound","message":"no backend"}}'],
];

function show([status, headers, body], outgoing) {
  outgoing.writeHead(status, headers).end(body);
  return true;
}

test("behind a proxy", async (t) => {
  const nodes = await Nodes.start(t, "1");
  const startBalancer = (t) => Balancer.start(t, [nodes.url("n1")]);

  await t.test("no page counts as a node's success", async (t) => {
    const balancer = await startBalancer(t);
    const { connection } = balancer;
    const queue = new Queue("t", { connection });
    const refusal = { code: "refused", message: /not as a node does/ };

    for (const page of PAGES) {
      balancer.intercept = (path, outgoing) => path !== "/login" && show(page, outgoing);
      await assert.rejects(queue.add(1), refusal);
      await assert.rejects(queue.create(), refusal);
      await assert.rejects(queue.cancel("a"), refusal);
      await assert.rejects(new Worker("t", () => {}, { connection }).done, refusal);
    }
    assert.deepEqual(balancer.paths, []);
  });

  await t.test("a node that lacks a setting fails a creation and a worker", async (t) => {
    const balancer = await startBalancer(t);
    const { connection } = balancer;
    const topic = JSON.stringify({ name: "old", partitions: [], settings: { ordered: false } });
    const refusal = { code: "tooOld", message: /needs 0.21.0 or later/ };

    // The lookup reaches the real node, which has no such topic.
    balancer.intercept = (path, out) => path === "/v1/topics" && show([201, JSON_TYPE, topic], out);
    await assert.rejects(new Queue("old", { connection }).create({ fair: true }), refusal);

    balancer.intercept = (_, outgoing) => show([200, JSON_TYPE, topic], outgoing);
    await assert.rejects(new Queue("old", { connection }).create({ fair: true }), refusal);
    await assert.rejects(new Worker("old", () => {}, { connection }).done, refusal);
  });

  await t.test("a job waits for an address that answers, even if all are late", async (t) => {
    const [silent, late] = [await startBalancer(t), await startBalancer(t)];
    const servers = [...silent.connection.servers, ...late.connection.servers];
    await nodes.narad("narad topic create awaited");

    // The second address begins to answer only when the client has given up its first probes.
    const held = [];
    const calls = () => held.filter((path) => path !== "/healthz");
    silent.intercept = (path) => held.push(path);
    late.intercept = () => calls().length === 0;

    const connection = { servers, callMs: 600_000 };
    const adding = new Queue("awaited", { connection, giveUpMs: 600_000 }).add(1);
    await until(() => calls().length > 0);
    assert.doesNotMatch(calls().join(), /records/);
    await adding;
  });

  await t.test("a job is sent where only the probes get no answer", async (t) => {
    const balancers = [await startBalancer(t), await startBalancer(t)];
    const servers = balancers.flatMap((balancer) => balancer.connection.servers);
    for (const balancer of balancers) balancer.intercept = (path) => path === "/healthz";
    await nodes.narad("narad topic create unprobed");

    const connection = { servers, callMs: 600_000 };
    const added = await new Queue("unprobed", { connection, giveUpMs: 600_000 }).add(1);
    assert.equal(added.resent, false);
  });

  await t.test("an add that gives up in doubt names the address and the cause", async (t) => {
    const balancer = await startBalancer(t);
    const { connection } = balancer;
    const { mock } = t.mock.method(globalThis, "setInterval");
    const giveUpMs = 3_600_001;

    let adds = 0;
    balancer.intercept = (_, outgoing) =>
      outgoing.req.method === "POST" && ++adds > 0 && show([503, {}, "away"], outgoing);
    await nodes.narad("narad topic create doubted");
    const adding = new Queue("doubted", { connection, giveUpMs }).add(1);

    // The test ends the wait itself, once a repeat shows that the first failure has arrived.
    await until(() => adds > 1);
    const [giveUp] = mock.calls.find((call) => call.arguments[1] === giveUpMs).arguments;
    giveUp();

    const message = new RegExp(`${connection.servers[0]} answers with status 503`);
    await assert.rejects(adding, { code: "unknownOutcome", message });
  });

  await t.test(
    "an overloaded node learns the timeout, and its refusal leaves no doubt",
    async (t) => {
      const balancer = await startBalancer(t);
      const connection = { ...balancer.connection, callMs: 600_000 };
      const queue = new Queue("overloaded", { connection, giveUpMs: 3_600_000 });
      await queue.create({ partitions: 1, ordered: true });

      const held = [];
      const timeoutsMs = [];
      balancer.intercept = (path, outgoing) =>
        path.endsWith("/records") &&
        timeoutsMs.push(Number(outgoing.req.headers["narad-timeout-ms"])) === 1 &&
        held.push(outgoing);
      const adds = [queue.add(0, { key: "a" })];
      await until(() => held.length > 0);
      adds.push(queue.add(1, { key: "a" }));

      const { mock } = t.mock.method(timers, "setTimeout", async () => {});
      const error = { code: "busy", message: "the disk is overloaded", hint: "wait" };
      show([503, { ...JSON_TYPE, "retry-after": "20" }, JSON.stringify({ error })], held[0]);

      for (const [offset, job] of (await Promise.all(adds)).entries()) {
        assert.deepEqual([job.offset, job.resent], [offset, false]);
      }
      const [pauseMs] = mock.calls[0].arguments;
      assert.ok(pauseMs > 20_000 && pauseMs <= 30_000, `${pauseMs}`);
      assert.deepEqual(new Set(timeoutsMs), new Set([600_000]));

      await new Queue("overloaded", { connection, giveUpMs: 300_000 }).add(2, { key: "a" });
      assert.ok(timeoutsMs.at(-1) <= 300_000);
    },
  );

  await t.test("polls and acks are repeated until a node answers", async (t) => {
    const balancer = await startBalancer(t);
    const { connection } = balancer;
    const queue = new Queue("paged", { connection });
    await queue.create({ partitions: 1 });
    await queue.add("job");

    const pagesLeft = { leases: [...PAGES], acks: [...PAGES] };
    balancer.intercept = (path, outgoing) => {
      const page = pagesLeft[/leases|acks/.exec(path)?.[0]]?.shift();
      return page && show(page, outgoing);
    };

    const runs = [];
    const handle = (job) => runs.push(job.data) && void worker.close();
    const worker = new Worker("paged", handle, { connection, log: () => {} });
    await worker.done;

    assert.deepEqual([runs, pagesLeft], [["job"], { leases: [], acks: [] }]);
    assert.equal(await nodes.sum("paged", "frontier"), 1);
  });

  await t.test("idle polls leave connections for adds and acks", async (t) => {
    const balancer = await startBalancer(t);
    await nodes.narad("narad topic create idle && narad topic create busy");
    await nodes.narad("echo 1 | narad produce busy");

    // These polls never end, so whatever waits behind them waits for ever.
    let polls = 0;
    balancer.intercept = (path) => path.includes("idle/leases") && ++polls > 0;

    const source = `
      const { Queue, Worker } = require("narad");
      const connection = { callMs: 3_600_000 };
      new Worker("busy", async ({ data }) => {
        if (data === 2) return;
        for (let count = 0; count < 200; count++) new Worker("idle", () => {}, { connection });
        await require("node:events").once(process.stdin, "data");
        await new Queue("busy", { connection }).add(2);
      }, { connection });`;
    const program = start(t, ["-e", source], { NARAD_SERVER: balancer.connection.servers[0] });

    await until(() => polls >= 128, program);
    program.child.stdin.write("go");
    await until(async () => (await nodes.sum("busy", "hwm")) === 2, program);
    await until(async () => (await nodes.sum("busy", "frontier")) > 0, program);
  });
});
