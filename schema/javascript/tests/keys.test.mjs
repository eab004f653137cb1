import assert from "node:assert/strict";
import { test } from "node:test";
import { Queue, UnknownOutcomeError } from "narad";
import { Balancer, Nodes } from "./support.mjs";

const BINARY = Buffer.from([255, 0, 38]);
const UNREACHED = [{ node: "n2", reason: "it is dead" }];

async function ready(queue) {
  return (await queue.keys()).keys.map((row) => [row.key, row.ready]);
}

test("keys", async (t) => {
  const nodes = await Nodes.start(t, "1");
  const balancer = await Balancer.start(t, [nodes.url("n1")]);
  const { connection } = balancer;

  async function filled(name, keys, settings = { fair: true }) {
    const queue = new Queue(name, { connection });
    await queue.create({ partitions: 1, ...settings });
    await queue.addBulk(keys.map((key, data) => ({ key, data })));

    await nodes.untilSettled(name);
    return queue;
  }

  /** The next call about keys gets this answer, in place of the node's. */
  function answerOnce(status, body) {
    balancer.intercept = (path, outgoing) => {
      if (!/\/(keys|purge-key)\?/.test(path)) return false;

      balancer.intercept = undefined;
      return outgoing
        .writeHead(status, { "content-type": "application/json" })
        .end(JSON.stringify(body));
    };
  }

  const failOnce = (status, code) =>
    answerOnce(status, { error: { code, message: "no", hint: "wait" } });

  await t.test("the largest come first, as text, bytes or no key", async () => {
    const queue = await filled("listed", ["ä", BINARY, undefined, BINARY, undefined, BINARY]);

    const { keys } = await queue.keys();
    assert.deepEqual(
      keys.map((row) => row.key),
      [BINARY, undefined, "ä"],
    );
    assert.deepEqual(
      (await queue.keys({ max: 1 })).keys.map((row) => row.key),
      [BINARY],
    );
  });

  await t.test("a listing has each figure, and tells what it leaves out", async () => {
    const row = { key: "k", partition: 1, ready: 2, delayed: 4 };
    const rest = { unindexed: 6, unreached: UNREACHED };
    answerOnce(200, { keys: [{ ...row, in_flight: 3, oldest_ready_ms: 5 }], ...rest });

    const listed = await new Queue("any", { connection }).keys();
    assert.deepEqual(listed, { keys: [{ ...row, inFlight: 3, oldestReadyMs: 5 }], ...rest });
  });

  await t.test("each listed key is purged alone", async () => {
    const keys = [BINARY, BINARY.toString("base64"), "a+b &%41=ü", "\ufeffa", "a"];
    const queue = await filled("purged", keys);

    for (const { key } of (await queue.keys()).keys) assert.equal(await queue.purgeKey(key), 1);
    assert.deepEqual(await ready(queue), []);
  });

  await t.test("a key that is too long for a URL is purged", async () => {
    const key = "é".repeat(1_500);
    const queue = await filled("long", [key, "ann"]);

    assert.equal(await queue.purgeKey(key), 1);
  });

  await t.test("only a dry run is resent after a lost answer", async () => {
    const queue = await filled("lost", ["ann"]);

    Object.assign(balancer, { lossy: /purge-key/, losses: 1 });
    assert.equal(await queue.purgeKey("ann", { dryRun: true }), 1);

    balancer.losses = 1;
    await assert.rejects(queue.purgeKey("ann"), UnknownOutcomeError);
    assert.equal(balancer.count(/lost\/purge-key.*dry_run=false/), 1);
  });

  await t.test("a purge that has missed a node is not resent", async () => {
    const queue = await filled("partly", ["ann"]);

    failOnce(503, "unavailable");
    await assert.rejects(queue.purgeKey("ann"), { code: "unavailable" });
    assert.deepEqual(await ready(queue), [["ann", 1]]);
  });

  await t.test("a purge that a node has not begun is resent", async () => {
    const queue = await filled("later", ["ann"]);

    failOnce(503, "shuttingDown");
    assert.equal(await queue.purgeKey("ann"), 1);
  });

  await t.test("a dry run that has missed a node fails", async () => {
    answerOnce(200, { records: 7, unreached: UNREACHED });

    const counting = new Queue("any", { connection }).purgeKey("ann", { dryRun: true });
    await assert.rejects(counting, { code: "unavailable", message: /7, but n2 is left out/ });
  });

  await t.test("a plain topic refuses both", async () => {
    const queue = await filled("plain", ["ann"], {});

    await assert.rejects(queue.keys(), { code: "refused" });
    await assert.rejects(queue.purgeKey("ann"), { code: "refused" });
  });

  await t.test("a wrong argument is refused", async () => {
    const queue = new Queue("any", { connection });

    for (const max of [0, 101, 1.5, "5"]) await assert.rejects(queue.keys({ max }), RangeError);
    for (const key of ["", new Uint8Array(), undefined, 7, [1], "\ud800"]) {
      await assert.rejects(queue.purgeKey(key), TypeError);
    }
    for (const options of [true, { dry_run: true }, { dryRun: "yes" }, { dryRun: null }]) {
      await assert.rejects(queue.purgeKey("ann", options), TypeError);
    }
  });
});
