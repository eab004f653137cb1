// What is particular to this worker. The rules that all workers share are in the table of cases.
import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Postpone, Queue, Reject, Retry, Worker } from "narad";
import { Balancer, Nodes, numbered, start, until } from "./support.mjs";

test("working", async (t) => {
  const nodes = await Nodes.start(t, "1");
  const balancer = await Balancer.start(t, [nodes.url("n1")]);
  const { connection } = balancer;
  const quiet = { connection, log: () => Promise.reject(new Error("even the log fails")) };

  async function filled(name, jobs, settings) {
    const queue = new Queue(name, { connection });
    await queue.create({ partitions: 1, ...settings });
    await queue.addBulk(jobs);
  }

  await t.test("many short jobs share a request", async (t) => {
    await filled("short", numbered(5_000));

    // A job is not short if other processes hold it up, so the worker's clock counts only its own work.
    const beganMs = performance.now();
    const usage = process.cpuUsage();
    performance.now = () => beganMs + process.cpuUsage(usage).user / 1_000;
    t.after(() => delete performance.now);

    let runs = 0;
    const worker = new Worker("short", () => ++runs === 5_000 && void worker.close(), quiet);
    await worker.done;

    assert.equal(await nodes.sum("short", "frontier"), 5_000);
    assert.ok(balancer.count(/short/) < 1_000, `${balancer.count(/short/)} requests`);
  });

  await t.test("acks whose answer is lost are sent again", async () => {
    await filled("lost", numbered(300), { visibilityMs: 1_000 });
    balancer.lossy = /lost\/(leases|acks)/;
    const handle = ({ data, deliveries }) => {
      if (data === 100 && deliveries === 1) balancer.losses = 3;
    };

    const worker = new Worker("lost", handle, quiet);
    await until(async () => (await nodes.sum("lost", "frontier")) === 300);
    await worker.close();
    assert.equal(balancer.losses, 0);
  });

  await t.test("a proxy that has no backend for a while is an outage", async () => {
    await filled("proxied", numbered(1));
    let runs = 0;
    const worker = new Worker("proxied", () => runs++, quiet);
    await until(() => runs === 1);

    balancer.refusals = 5;
    await new Queue("proxied", { connection }).add(1);
    await until(() => runs === 2 && balancer.refusals === 0);
    await worker.close();
  });

  await t.test("a job's context does not reach the next", async () => {
    await filled("context", numbered(100));
    const storage = new AsyncLocalStorage();
    const found = [];
    const handle = (job) => {
      if (found.push(storage.getStore()) === 100) void worker.close();
      storage.enterWith(job.data);
    };

    const worker = new Worker("context", handle, { connection, concurrency: 4 });
    await worker.done;
    assert.deepEqual(new Set(found), new Set([undefined]));
  });

  await t.test("a long job keeps its lease", async () => {
    await filled("long", numbered(1), { visibilityMs: 3_000 });
    let runs = 0;
    const handle = () => ++runs && until(() => balancer.count(/long\/extends/) >= 4);

    const worker = new Worker("long", handle, { connection, concurrency: 2 });
    await until(async () => (await nodes.sum("long", "frontier")) === 1);
    await worker.close();
    assert.equal(runs, 1);
  });

  await t.test("whatever is thrown becomes a reason", async () => {
    const circle = new TypeError("a", { cause: new Error("b") });
    circle.cause.cause = circle;
    const request = { headers: { Authorization: "secret" } };
    const thrown = [undefined, "text", request, [request], circle, new Error("\ud83d")];
    thrown.push(new Error("outer", { cause: { message: "inner", request } }));
    await filled("thrown", numbered(thrown.length), { retryBackoff: "1h" });

    const worker = new Worker("thrown", ({ data }) => Promise.reject(thrown[data]), quiet);
    await until(async () => (await nodes.sum("thrown", "delayed")) === thrown.length);
    await worker.close();

    const listed = await nodes.narad("narad peek thrown --delayed --json");
    assert.doesNotMatch(listed, /secret/);

    const ofObjects = ["an object without a message", "outer: inner"];
    for (const reason of ["undefined", "text", ...ofObjects, "TypeError: a: b: TypeError"]) {
      assert.ok(listed.includes(`"reason":"${reason}`), listed);
    }
  });

  async function listed(topic, state) {
    const answer = await fetch(`${nodes.url("n1")}/v1/topics/${topic}/jobs?state=${state}`);
    return (await answer.json()).jobs;
  }

  /** Runs a job for each function, and returns the retries and the one dead letter. */
  async function failed(name, handlers) {
    const deadLetter = `${name}-dead`;
    await filled(deadLetter, []);
    await filled(name, numbered(handlers.length), {
      retryBackoff: "1h",
      maxDeliveries: 5,
      deadLetter,
    });

    const worker = new Worker(name, ({ data }) => handlers[data](), quiet);
    await until(async () => (await nodes.sum(name, "delayed")) === handlers.length - 1);
    await until(async () => (await listed(deadLetter, "ready")).length === 1);
    await worker.close();
    return [await listed(name, "delayed"), (await listed(deadLetter, "ready"))[0]];
  }

  await t.test(
    "outcomes count inside causes and lists of errors, unless they are mixed",
    async () => {
      const all = (...errors) => new AggregateError(errors, "all");
      const retry = (hours) => new Retry(`${hours}h`, { delayMs: hours * 3_600_000 });
      const thrown = [
        all(retry(2), all(retry(9))),
        new Error("outer", { cause: all(new Postpone(3_600_000)) }),
        all(new Reject("never"), all(all(all(new TypeError("no stock"))))),
        new Error("outer", { cause: new Reject("never", { cause: new Error("inner") }) }),
      ];

      const handlers = thrown.map((error) => () => Promise.reject(error));
      const [[retried, postponed, mixed], letter] = await failed("nested", handlers);
      assert.equal(retried.reason, "9h");
      assert.equal(postponed.deliveries, 0);
      assert.match(mixed.reason, /TypeError: no stock$/);
      assert.equal(letter.headers["narad.reason"], "never: inner");
    },
  );

  await t.test("a failure's detail has its message, its frames and its cause", async () => {
    function innermost(message, Kind = Error) {
      throw Object.assign(new Kind(message, { cause: new RangeError("root") }), { key: "secret" });
    }
    const broken = Object.defineProperty(new Error("odd"), "stack", { get: innermost });

    const [[short, long, odd], letter] = await failed("traced", [
      () => innermost("no\nstock \ud83d"),
      () => innermost(`no stock ${"ö".repeat(9_000)}`),
      () => Promise.reject(broken),
      () => innermost("no stock", Reject),
    ]);
    assert.deepEqual([odd.reason, odd.detail], ["odd", undefined]);

    for (const { detail } of [short, long, letter]) {
      assert.match(
        detail,
        /^\w+: no\sstock.*\n {4}at innermost [\s\S]*\nCaused by: RangeError: root\n/,
      );
      assert.doesNotMatch(detail, /secret|dist.worker|runInAsyncScope/);
    }
  });

  await t.test("a running worker notices a new rate and a pause", async () => {
    await filled("urgent", []);
    await filled("later", numbered(1));
    const logged = [];
    const worker = new Worker("urgent,later", () => {}, {
      connection,
      log: (line) => logged.push(line),
    });

    const parkedAtLater = /later\/leases\?max=1&wait=100ms/;
    await until(async () => (await nodes.sum("later", "frontier")) === 1);
    await until(() => balancer.count(/urgent\/leases\?max=1&wait=100ms/) > 1);
    assert.equal(balancer.count(parkedAtLater), 0);

    await nodes.narad("narad topic alter later --max-rate 10/s && narad topic pause urgent");
    await until(() => balancer.count(parkedAtLater) > 0 && logged.length > 0);
    await worker.close();
    assert.match(logged.join("\n"), /^urgent is paused.*$/);
  });

  await t.test("a forced close aborts the handler, and costs no delivery", async () => {
    await filled("forced", numbered(1));
    const jobs = [];
    const handle = (job) => jobs.push(job) && sleep(3_600_000, null, { signal: job.signal });

    for (const count of [1, 2]) {
      const worker = new Worker("forced", handle, quiet);
      await until(() => jobs.length === count);
      await worker.close(true);
    }
    assert.ok(jobs.every((job) => job.signal.aborted && job.deliveries === 1));
  });

  await t.test("an AbortSignal takes the place of the process's signals", async () => {
    const controller = new AbortController();
    const listeners = process.listenerCount("SIGTERM");
    const worker = new Worker("long", () => {}, { connection, signal: controller.signal });
    assert.equal(process.listenerCount("SIGTERM"), listeners);

    controller.abort();
    await worker.done;
  });

  await t.test("the largest timeouts do not overflow", async (t) => {
    await filled("patient", []);
    const source = `
      const { Queue, Worker } = require("narad");
      const ms = 2 ** 31 - 1;
      const connection = { callMs: ms };
      const worker = new Worker("patient", () => void worker.close(), { connection, timeLimitMs: ms });
      new Queue("patient", { connection, giveUpMs: ms }).add(1);`;

    const program = start(t, ["-e", source], nodes.env);
    assert.deepEqual([await program.ended, program.errors], [[0, null], ""]);
  });

  await t.test("a wrong worker ends the process with its cause", async (t) => {
    const program = start(t, ["-e", 'new (require("narad").Worker)("typo", () => {})'], nodes.env);
    assert.deepEqual(await program.ended, [1, null]);
    assert.match(program.errors, /there is no topic typo/);

    assert.throws(() => new Worker("long", async function* () {}), /generator/);
    assert.throws(() => new Worker("long", () => {}, { concurrency: "4" }), /not "4"/);
    assert.throws(() => new Worker("long", () => {}, { limiter: {} }), /maxRate/);
  });
});
