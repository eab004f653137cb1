import assert from "node:assert/strict";
import { copyFileSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { BulkError, NaradError, Queue, UnknownOutcomeError, Worker } from "narad";
import { Balancer, Nodes, numbered, run, take, until } from "./support.mjs";

test("producing", async (t) => {
  const nodes = await Nodes.start(t, "1");
  const balancer = await Balancer.start(t, [nodes.url("n1")]);
  const { connection } = balancer;

  async function created(name, settings, options) {
    const queue = new Queue(name, { connection, ...options });
    await queue.create({ partitions: 1, ...settings });

    // Until the log is open, jobs can wait in the ingress WAL, where they have no offset.
    await nodes.untilSettled(name);
    return queue;
  }

  await t.test("data comes back with its type", async () => {
    const values = ["123", 123, "007", "", "null", null, false, '"a"', "\ud83d", { a: [1.5, "é"] }];
    values.push(...["123", "", "{}"].map((text) => Buffer.from(text)), Buffer.from([255, 0]));
    const queue = await created("types");
    await queue.addBulk(values.map((data) => ({ data })));
    await queue.add(new Uint8Array([9, 49, 9]).subarray(1, 2));
    await nodes.narad(`printf '%s\\n' '{"a":1}' 007 ann | narad produce types`);

    const wanted = [...values, Buffer.from("1"), { a: 1 }, "007", "ann"];
    const jobs = await take("types", wanted.length, connection);
    assert.deepEqual(
      jobs.map((job) => [job.data, job.headers]),
      wanted.map((data) => [data, {}]),
    );
    assert.deepEqual(jobs[0].bytes, Buffer.from('"123"'));
  });

  await t.test("a job keeps its options", async () => {
    const queue = await created("options", { dedupUntilDone: true });
    const key = Buffer.from([255]);
    const headers = { a: "1", b: Buffer.from([254]) };
    assert.equal((await queue.add(1, { key, headers, dedupId: "é &" })).duplicate, false);
    assert.equal((await queue.add(2, { key, dedupId: "é &" })).duplicate, true);

    await queue.add(3, { delayMs: 3_600_000.5, key, dedupId: "a+b" });
    await queue.add(4, { at: new Date(Date.now() + 3_600_000) });
    assert.equal(await nodes.sum("options", "scheduled"), 2);
    assert.equal(await queue.cancel("a+b"), undefined);
    assert.equal(await queue.cancel("a+b", { key }), "waiting");

    const [job] = await take("options", 1, connection);
    assert.deepEqual([job.data, job.key, job.headers, job.dedupId], [1, key, headers, "é &"]);
  });

  await t.test("what would be lost or ignored is refused by name", async () => {
    const queue = await created("wrong");
    for (const data of [
      undefined,
      NaN,
      () => 1,
      new Map([[1, 2]]),
      new Error("a"),
      new Uint16Array(1),
      1n,
    ]) {
      await assert.rejects(queue.add(data), TypeError);
    }

    await assert.rejects(queue.add("name", { to: "ann" }), /add\(data, options\) .* "to"/);
    await assert.rejects(queue.add("name", {}, { delay: 5 }), /jobs have no name/);
    await assert.rejects(queue.add(1, { key: "" }), /cannot be empty/);
    await assert.rejects(queue.add(1, { delay: 5 }), /write delayMs/);
    await assert.rejects(queue.add(1, { dedupId: "" }), /not empty/);
    await assert.rejects(queue.create({ maxDeliverys: 1 }), /maxDeliverys/);
    await assert.rejects(new Queue("typo", { connection }).add(1), { code: "unknownTopic" });
    assert.throws(() => new Queue("a/pause"), /a topic's name/);
    assert.equal(await nodes.sum("wrong", "hwm"), 0);
  });

  await t.test("create fails if a topic differs in what only a creation can set", async () => {
    const plain = await created("plain");
    const latest = await created("latest", { replaceWaiting: true });
    const refusal = (message) => ({ code: "topicExists", message });

    await assert.rejects(plain.create({ ordered: true }), refusal(/ordered is false, not true/));
    await assert.rejects(plain.create({ replaceWaiting: true }), refusal(/replaceWaiting is/));
    await assert.rejects(latest.create({ ordered: false }), refusal(/ordered is true, not false/));
    await plain.create({ ordered: false, replaceWaiting: false });
    await latest.create({ ordered: true, replaceWaiting: undefined });
  });

  await t.test("create also fails if such a topic appears during the call", async () => {
    balancer.holds = /^\/v1\/topics$/;
    const creating = new Queue("raced", { connection }).create({ ordered: true });
    await until(() => !balancer.holds);

    await created("raced");
    balancer.release();
    await assert.rejects(creating, { code: "topicExists", message: /ordered is false/ });
  });

  await t.test("create logs other differences, but not other spellings", async (t) => {
    const logged = t.mock.method(console, "error", () => {});
    const spellings = [
      { retryBackoff: "1.5s..90s", maxRate: "5/m", maxDeliveries: 0, visibilityMs: 0 },
      { retryBackoff: "500ms", maxRate: "off", fair: false, deadLetter: "" },
      { retryBackoff: "2 minutes .. 1h", maxRate: "2 / Hour", keyMaxLeases: 2, fair: true },
    ];
    for (const [index, settings] of spellings.entries()) {
      await (await created(`spelt${index}`, settings)).create(settings);
    }

    const other = { partitions: 2, retryBackoff: "500s", maxRate: "5/s", deleteAcked: true };
    await new Queue("spelt1", { connection }).create(other);

    const differences = [
      ...["partitions is 1, not 2", 'retryBackoff is "500ms..500ms", not "500s"'],
      ...['maxRate is "", not "5/s"', "deleteAcked is false, not true"],
    ];
    assert.deepEqual(
      logged.mock.calls.map((call) => call.arguments[1]),
      [
        `narad: topic spelt1 exists, and differs from what was asked for: ${differences.join("; ")}`,
      ],
    );
  });

  await t.test("concurrent calls share requests, and a refused job fails alone", async () => {
    const queue = await created("shared", { maxRecordBytes: 100 });
    const before = balancer.count(/shared\/records/);
    await Promise.all(numbered(1_000).map(({ data }) => queue.add(data)));
    assert.equal(balancer.count(/shared\/records/) - before, 1);

    // The node refuses the first in its line, and the others with their whole request.
    for (const bad of [{ data: "x".repeat(200) }, { data: 1, key: "\ud83d" }]) {
      const error = await queue.addBulk([...numbered(5), bad, ...numbered(5)]).catch((why) => why);
      assert.ok(error instanceof BulkError);

      const failed = error.results.map((result) => result instanceof NaradError);
      assert.deepEqual([failed.indexOf(true), failed.lastIndexOf(true)], [5, 5]);
    }
    await assert.rejects(queue.add("x".repeat(9 << 20)), { code: "tooLarge" });
    assert.equal(await nodes.sum("shared", "hwm"), 1_020);
  });

  await t.test("a bulk of any size keeps its order", async () => {
    const queue = await created("bulk");
    const large = Array.from({ length: 12 }, () => ({ data: "é".repeat(400_000) }));
    const added = await queue.addBulk([...numbered(12_000), ...large]);
    assert.ok(added.every((one, at) => one.offset === at));
  });

  await t.test("a lost answer is never silent", async () => {
    balancer.lossy = /records|cancel/;
    const queue = await created("lost", { dedupUntilDone: true });
    balancer.losses = 1;
    assert.equal((await queue.add(1)).resent, true);

    balancer.losses = 1;
    await new Queue("lost", { connection, dedupIds: true }).add(2);
    assert.equal(await nodes.sum("lost", "hwm"), 3);

    balancer.losses = Infinity;
    await assert.rejects(queue.cancel("a"), UnknownOutcomeError);
    const hasty = new Queue("lost", { connection, giveUpMs: 1_000 });
    await assert.rejects(hasty.add(3), UnknownOutcomeError);

    const controller = new AbortController();
    const adding = queue.add(4, { signal: controller.signal });
    const requests = balancer.paths.length;
    await until(() => balancer.paths.length > requests + 2);
    controller.abort();
    await assert.rejects(adding, UnknownOutcomeError);
    balancer.losses = 0;
  });

  await t.test("a job whose time ends in the queue is never sent", async (t) => {
    const queue = await created("expired", { ordered: true }, { giveUpMs: 600_000 });
    balancer.holds = /expired\/records/;
    const first = queue.add(1, { key: "k" });
    await until(() => !balancer.holds);

    const timers = t.mock.method(globalThis, "setInterval");
    const second = queue.add(2, { key: "k" });
    const third = queue.add(3, { key: "k" });
    const [endTime] = timers.mock.calls.find((call) => call.arguments[1] === 600_000).arguments;
    endTime();
    await assert.rejects(second, { code: "unavailable" });

    balancer.release();
    assert.deepEqual([(await first).offset, (await third).offset], [0, 1]);
  });

  await t.test("a job that was never sent is not in doubt", async () => {
    const away = { servers: ["http://127.0.0.1:1"] };
    await assert.rejects(new Queue("t", { connection: away, giveUpMs: 300 }).add(1), {
      code: "unavailable",
    });

    const signal = AbortSignal.timeout(300);
    const adding = new Queue("t", { connection: away }).add(1, { signal });
    await assert.rejects(adding, { name: "TimeoutError" });
  });
});

test("logins", async (t) => {
  const nodes = await Nodes.start(t, "1", "--secure");
  const { servers, certsDir, tokenFile } = nodes.connection;
  const add = async (options) =>
    await new Queue("t", { connection: { servers, certsDir, ...options } }).add(1);

  await nodes.narad("narad topic create t && narad --certs-dir other cert ca");
  await nodes.narad("echo 'a good: password' | narad user add ann produce:t");
  await nodes.narad("narad cert user ann");

  await t.test("the variables serve a program that requires the package, and ends", async () => {
    const program = 'new (require("narad").Queue)("t").add(1).then(() => console.log("added"))';
    assert.equal(await run(process.execPath, ["-e", program], { env: nodes.env }), "added\n");
  });

  await t.test("by password, by certificate, and with files as editors save them", async () => {
    await add({ user: "ann", password: "a good: password" });
    await add({ user: "ann" });
    await new Queue("t", { connection: { servers, certsDir, user: "ann" } }).create();

    mkdirSync("saved");
    const saved = (path) => `\ufeff${readFileSync(path, "utf8").replaceAll("\n", "\r\n")}`;
    writeFileSync("saved/ca.crt", saved(`${certsDir}/ca.crt`));
    writeFileSync("saved/token", saved(tokenFile));
    await add({ certsDir: "saved", tokenFile: "saved/token" });
  });

  await t.test("a file in UTF-16 is refused by name", async () => {
    mkdirSync("wide");
    const wide = (path) => Buffer.from(`\ufeff${readFileSync(path, "utf8")}`, "utf16le");
    writeFileSync("wide/ca.crt", wide(`${certsDir}/ca.crt`));
    writeFileSync("wide/token", wide(tokenFile));

    await assert.rejects(
      add({ certsDir: "wide", tokenFile }),
      /wide.ca.crt: it has no certificate/,
    );
    await assert.rejects(add({ tokenFile: "wide/token" }), /wide.token: .* UTF-8 text/);
  });

  await t.test("a rotated secret is read again", async () => {
    writeFileSync("token", "stale");
    const queue = new Queue("t", { connection: { servers, certsDir, tokenFile: "token" } });
    await assert.rejects(queue.add(1), { code: "wrongSecret" });

    copyFileSync(tokenFile, "token");
    await queue.add(1);
  });

  await t.test("a worker outlives the same password", async () => {
    const setPassword = (command) =>
      nodes.narad(`echo 'the same password' | narad user ${command}`);
    await nodes.narad("narad topic create kept");
    await setPassword("add bob consume:kept");
    const connection = { servers, certsDir, user: "bob", password: "the same password" };
    let runs = 0;
    const worker = new Worker("kept", () => ++runs === 2 && void worker.close(), { connection });

    await nodes.narad("narad produce kept --count 1 --size 1");
    await until(() => runs === 1);
    await Promise.all(numbered(4).map(() => setPassword("passwd bob")));
    await nodes.narad("narad produce kept --count 1 --size 1");

    await worker.done;
    assert.equal(runs, 2);
  });

  await t.test("a refusal names its cause", async () => {
    await assert.rejects(add({}), { code: "noLogin" });
    await assert.rejects(add({ user: "ann", password: "wrong" }), { code: "wrongSecret" });
    await assert.rejects(add({ certsDir: "other" }), /certificate.*NARAD_CERTS_DIR/);
    await assert.rejects(add({ certsDir: "none" }), /cannot read none\/ca.crt/);
    await assert.rejects(add({ certsDir: undefined }), { code: "tlsRequired" });
    await assert.rejects(add({ certsDir: undefined, tokenFile }), /has no TLS/);

    const atClientPort = { certsDir: undefined, servers: [`http://${servers[0]}`] };
    await assert.rejects(add(atClientPort), /the node's HTTP port/);

    const connection = { servers, certsDir, user: "ann" };
    await assert.rejects(new Worker("t", () => {}, { connection }).done, { code: "missingGrant" });
  });
});
