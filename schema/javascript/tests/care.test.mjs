// Looking after a queue: counts, listings, redrives, pauses and changes of settings.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Queue, RedriveError, Reject, UnknownOutcomeError, Worker } from "narad";
import { Balancer, Nodes, numbered, until } from "./support.mjs";

const HOUR_MS = 3_600_000;

async function listed(queue, options, jobs = []) {
  for await (const job of queue.jobs(options)) jobs.push(job);
  return jobs;
}

async function filled(nodes, name, jobs, { connection = nodes.connection, ...settings } = {}) {
  const queue = new Queue(name, { connection });
  await queue.create(settings);
  await queue.addBulk(jobs);

  await nodes.untilSettled(name);
  return queue;
}

/** Runs a worker until `isDone`. */
async function work(nodes, name, handle, isDone) {
  const worker = new Worker(name, handle, { connection: nodes.connection, log: () => {} });
  await until(isDone).finally(() => worker.close());
}

/** A topic whose jobs have all failed, and its dead-letter topic. */
async function rejected(nodes, name, count, connection) {
  const failed = await filled(nodes, `${name}-failed`, [], { connection });
  const settings = { connection, maxDeliveries: 3, deadLetter: failed.name };
  const queue = await filled(nodes, name, numbered(count), settings);

  const reject = () => Promise.reject(new Reject("no such user"));
  await work(nodes, name, reject, async () => (await failed.counts()).ready === count);
  await nodes.untilSettled(name, failed.name);
  return { queue, failed };
}

test("one node", async (t) => {
  const nodes = await Nodes.start(t, "1");
  const balancer = await Balancer.start(t, [nodes.url("n1")]);
  const { connection } = balancer;
  const make = (name, jobs, settings) => filled(nodes, name, jobs, { connection, ...settings });

  /** Requests that match get this answer, in place of the node's. */
  function answer(t, pattern, statusOf, body) {
    const headers = { "content-type": "application/json" };
    balancer.intercept = (path, outgoing) =>
      pattern.test(path) &&
      outgoing.writeHead(statusOf(outgoing.req.method), headers).end(JSON.stringify(body));
    t.after(() => {
      balancer.intercept = undefined;
    });
  }

  /** The next description of the topic gets these fields. */
  async function describeOnce(name, change) {
    const described = await nodes.describe(name);
    balancer.intercept = (path, outgoing) => {
      if (path !== `/v1/topics/${name}`) return false;

      balancer.intercept = undefined;
      const body = JSON.stringify({ ...described, ...change(described) });
      return outgoing.writeHead(200, { "content-type": "application/json" }).end(body);
    };
  }

  await t.test("an owner that was late once is asked again", async () => {
    const queue = await make("late", numbered(2), { partitions: 1 });
    await describeOnce("late", (was) => ({ partitions: [{ ...was.partitions[0], known: false }] }));

    assert.equal((await queue.counts()).ready, 2);
  });

  await t.test("a listing waits for jobs that are on their way", async () => {
    const queue = await make("arriving", numbered(2));
    const before = balancer.count(/topics\/arriving$/);
    await describeOnce("arriving", () => ({ undispatched: 1 }));

    await listed(queue);
    // The balancer counts only the second description, which it has passed on.
    assert.equal(balancer.count(/topics\/arriving$/) - before, 1);
  });

  await t.test("jobs in each state", async (t) => {
    const queue = await make("states", numbered(2), { partitions: 1, retryBackoff: "1h" });
    const held = new Promise((resolve) => t.after(resolve));
    const handle = (job) => (job.data === 0 ? Promise.reject(new Error("cold")) : held);
    const worker = new Worker("states", handle, { connection, ahead: 0, log: () => {} });
    t.after(() => worker.close());

    await until(async () => {
      const { retrying, inFlight } = await queue.counts();
      return retrying === 1 && inFlight === 1;
    });
    await queue.addBulk([{ data: 2 }, { data: 3, delayMs: HOUR_MS }]);
    await nodes.untilSettled("states");

    await t.test("are counted", async () => {
      const rest = { blocked: 0, spent: 0, undispatched: 0, paused: false };
      const expected = { ready: 1, inFlight: 1, delayed: 2, retrying: 1, ...rest };
      assert.deepEqual(await queue.counts(), expected);
    });

    await t.test("are listed with their reasons", async () => {
      const rows = (await listed(queue)).map((job) => [job.state, job.deliveries, job.reason]);
      assert.deepEqual(rows, [
        ["delayed", 1, "cold"],
        ["inFlight", 1, undefined],
        ["ready", 0, undefined],
        ["delayed", 0, undefined],
      ]);
    });

    await t.test("are listed by state", async () => {
      for (const [state, data] of Object.entries({ ready: [2], inFlight: [1], delayed: [0, 3] })) {
        const found = (await listed(queue, { state })).map((job) => job.data);
        assert.deepEqual(found, data);
      }
    });
  });

  await t.test("a listing follows its pages", async () => {
    const jobs = await listed(await make("many", numbered(2_500)));

    const found = jobs.map(({ data }) => ({ data })).sort((a, b) => a.data - b.data);
    assert.deepEqual(found, numbered(2_500));
  });

  await t.test("an abort ends a listing with its reason", async () => {
    const controller = new AbortController();
    const jobs = (await make("aborted", numbered(2))).jobs({ signal: controller.signal });
    await jobs.next();

    controller.abort(new RangeError("enough"));
    await assert.rejects(jobs.next(), RangeError);
  });

  await t.test("data that cannot be read does not break a listing", async () => {
    const queue = await make("odd", [], { partitions: 1 });
    await nodes.narad("printf '1e999\\n{oops\\n' | narad produce odd");
    await nodes.untilSettled("odd");

    const [huge, text] = await listed(queue);
    assert.throws(() => huge.data, RangeError);
    assert.equal(text.data, "{oops");
  });

  await t.test("a listing that has passed damaged records throws", async (t) => {
    const queue = await make("damaged", []);
    answer(t, /jobs/, () => 200, { jobs: [], next_page_token: "", skipped: 1, unreached: [] });
    await assert.rejects(listed(queue), { code: "incomplete" });
  });

  await t.test("a dead letter tells why it has failed", async () => {
    const [job] = await listed((await rejected(nodes, "why", 1, connection)).failed);
    assert.equal(job.reason, "no such user");
  });

  await t.test("a redrive resolves when the jobs are back", async () => {
    const { queue, failed } = await rejected(nodes, "back", 5, connection);
    assert.equal(await failed.redrive(), 5);

    await nodes.untilSettled("back");
    assert.deepEqual([(await queue.counts()).ready, (await failed.counts()).ready], [5, 0]);
  });

  await t.test("a redrive that leaves a job behind throws", async () => {
    const { failed } = await rejected(nodes, "stays", 2, connection);
    await failed.add("from no topic", { delayMs: HOUR_MS });

    const error = await failed.redrive().catch((error) => error);
    assert.ok(error instanceof RedriveError, String(error));
    assert.equal(error.moved, 2);
  });

  await t.test("a redrive without progress is not awaited for ever", async (t) => {
    const redrive = { status: "running", started_at_ms: 1, moved: 0, stayed: {}, left_out: [] };
    answer(t, /redrive/, (method) => (method === "POST" ? 202 : 200), { redrive });

    const queue = new Queue("any", { connection, giveUpMs: 50 });
    await assert.rejects(queue.redrive(), UnknownOutcomeError);
  });

  await t.test("one job goes back alone", async () => {
    const { failed } = await rejected(nodes, "one", 2, connection);
    const [first, second] = await listed(failed);

    assert.equal(await failed.redriveJob(first), "one");
    assert.deepEqual(await listed(failed), [second]);
  });

  await t.test("no redrive is resent after a lost answer", async () => {
    const { failed } = await rejected(nodes, "lost", 2, connection);
    const [job] = await listed(failed);

    Object.assign(balancer, { lossy: /redrive/, losses: 2 });
    await assert.rejects(failed.redriveJob(job), UnknownOutcomeError);
    await assert.rejects(failed.redrive(), UnknownOutcomeError);
    assert.equal(balancer.count(/lost-failed\/redrive/), 2);
  });

  await t.test("a change that is aborted on its way has an unknown outcome", async () => {
    const controller = new AbortController();
    const queue = await make("held", []);

    balancer.holds = /pause/;
    const pausing = queue.pause({ signal: controller.signal });
    await until(() => balancer.release);
    controller.abort();
    await assert.rejects(pausing, UnknownOutcomeError);
  });

  await t.test("a pause blocks the jobs until the resume", async () => {
    const queue = await make("paused", numbered(3));
    const figures = ({ paused, blocked, ready }) => [paused, blocked, ready];

    await queue.pause();
    assert.deepEqual(figures(await queue.counts()), [true, 3, 0]);
    await queue.resume();
    assert.deepEqual(figures(await queue.counts()), [false, 0, 3]);
  });

  await t.test("alter changes only what it names, also if it is resent", async () => {
    const queue = await make("altered", [], { maxLeases: 7 });
    Object.assign(balancer, { lossy: /accept_loss/, losses: 1 });
    await queue.alter({ visibilityMs: 9_000, partitions: 4 });

    const { settings, partitions } = await nodes.describe("altered");
    const found = [settings.visibility_ms, settings.max_leases, partitions.length];
    assert.deepEqual(found, [9_000, 7, 4]);
  });

  await t.test("a change that loses jobs needs acceptLoss", async () => {
    const queue = await make("lossy", [], { partitions: 1, retentionBytes: 1 << 22 });
    for (let count = 0; count < 6; count++) await queue.add("x".repeat(300_000));
    await nodes.untilSettled("lossy");

    const refusal = { code: "wouldDelete", message: /^[^?]*acceptLoss: true/ };
    await assert.rejects(queue.alter({ retentionBytes: 100_000 }), refusal);
    await queue.alter({ retentionBytes: 100_000 }, { acceptLoss: true });
  });

  await t.test("a wrong argument is refused", async () => {
    const queue = new Queue("any", { connection });
    const job = { topic: "any", partition: 0, offset: 0 };

    for (const call of ["counts", "redrive", "pause", "resume"]) {
      await assert.rejects(queue[call]({ force: true }), TypeError);
    }
    for (const options of [{ state: "failed" }, { start: 0 }, "failed"]) {
      await assert.rejects(listed(queue, options), TypeError);
    }
    for (const settings of [{}, { ordered: true }, { maxLeases: NaN }, { deadLetter: null }]) {
      await assert.rejects(queue.alter(settings), TypeError);
    }
    await assert.rejects(queue.alter({ fair: true }, { acceptLoss: "no" }), TypeError);
    await assert.rejects(queue.redriveJob(job, { to: "other" }), TypeError);
    await assert.rejects(queue.redriveJob({ ...job, topic: "other" }), TypeError);
  });
});

test("with a killed owner", async (t) => {
  const nodes = await Nodes.start(t, "3");
  const { queue, failed } = await rejected(nodes, "t", 30);
  const { partitions } = await nodes.describe(failed.name);
  const victim = partitions.find(({ owner, hwm }) => owner !== "n1" && hwm > 0);
  assert.ok((await nodes.describe(queue.name)).partitions.some((p) => p.owner === victim.owner));
  await nodes.script(["kill", victim.owner]);

  await t.test("counts fail", async () => {
    await assert.rejects(failed.counts(), { code: "unavailable" });
  });

  await t.test("a listing gives the other jobs, and then fails", async () => {
    const jobs = [];
    await assert.rejects(listed(failed, {}, jobs), { code: "unavailable" });
    assert.equal(jobs.length, 30 - victim.hwm);
  });

  await t.test("a pause and a resume fail", async () => {
    await assert.rejects(queue.pause(), { code: "unavailable", message: /pause is stored/ });
    await assert.rejects(queue.resume(), { code: "unavailable", message: /resume is stored/ });
  });

  await t.test("a redrive says that it is incomplete", async () => {
    await assert.rejects(failed.redrive(), RedriveError);
  });
});

test("a user who may only produce cannot look after a queue", async (t) => {
  const nodes = await Nodes.start(t, "1", "--secure");
  await nodes.narad("narad topic create t");
  await nodes.narad("narad user add ann produce:t --no-password && narad cert user ann");

  const { servers, certsDir } = nodes.connection;
  const queue = new Queue("t", { connection: { servers, certsDir, user: "ann" } });
  const calls = [
    () => listed(queue),
    () => queue.redrive(),
    () => queue.redriveJob({ topic: "t", partition: 0, offset: 0 }),
    () => queue.pause(),
    () => queue.resume(),
    () => queue.alter({ maxLeases: 1 }),
  ];
  for (const call of calls) await assert.rejects(call, { code: "missingGrant" });
});
