// A value arrives as it was sent, or the call or the job fails.
import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { BulkError, Queue, Worker } from "narad";
import { Nodes, take, until } from "./support.mjs";

const ID = 1234567890123456789n;

class Mail {
  to = "ann";
  send() {}
}

class Money {
  currency = "EUR";
  #cents = 5;
  get cents() {
    return this.#cents;
  }
}

class Secret {
  #word = "tea";
  reveal() {
    return this.#word;
  }
}

test("data", async (t) => {
  const nodes = await Nodes.start(t, "1");
  const { connection } = nodes;

  async function created(name, settings) {
    const queue = new Queue(name, { connection });
    await queue.create({ partitions: 1, ...settings });

    // Until the log is open, jobs can wait in the ingress WAL, and be overtaken.
    await nodes.untilSettled(name);
    return queue;
  }

  async function post(path, method, lines) {
    const url = `${nodes.url("n1")}/v1/topics/${path}`;
    const body = lines.map((line) => JSON.stringify(line)).join("\n");
    const answer = await fetch(url, { method, body, headers: { connection: "close" } });
    assert.equal(answer.status, 200, await answer.text());
  }

  /** Jobs with these texts, as a program in another language would store them. */
  async function foreignJobs(name, texts) {
    await created(name);
    const lines = texts.map((payload) => ({ payload }));
    await post(`${name}/records`, "POST", lines);
    return await take(name, texts.length, connection);
  }

  async function roundTrip(name, values) {
    const queue = await created(name);
    await queue.addBulk(values.map((data) => ({ data })));
    return await take(name, values.length, connection);
  }

  const dataOf = (jobs) => jobs.map((job) => job.data);
  const textsOf = (jobs) => jobs.map((job) => job.bytes.toString());

  await t.test("another program's numbers arrive as they were written", async () => {
    const quoted = `"\\${ID} 1e999 `.repeat(20_000);
    const cases = [
      [`${ID}`, ID],
      [`{"user": ${ID}, "all": [-${ID}, 7]}`, { user: ID, all: [-ID, 7] }],
      ["[9007199254740991, 9007199254740992]", [2 ** 53 - 1, 2n ** 53n]],
      [`1${"0".repeat(400)}`, 10n ** 400n],
      ["[0.30000000000000004, 0.10000000000000001]", [0.1 + 0.2, 0.1]],
      ["[1.500000000000000000000, 0.0000000000000000, -0.0, -0]", [1.5, 0, -0, -0]],
      ["[1E300, 5e-324, 0e999, 1.2345678901234567e+19]", [1e300, 5e-324, 0, 1.2345678901234567e19]],
      [`{"${ID}": ${JSON.stringify(quoted)}, "id": ${ID}}`, { [ID]: quoted, id: ID }],
      [`{"__proto__": ${ID}}`, { ["__proto__"]: ID }],
      [`0${ID}`, `0${ID}`],
    ];

    const texts = cases.map(([text]) => text);
    const wanted = cases.map(([, data]) => data);
    assert.deepEqual(dataOf(await foreignJobs("foreign", texts)), wanted);
  });

  await t.test("a number that would be rounded can be read only from the bytes", async () => {
    const numbers = ["0.1234567890123456789", "9007199254740993.0", "900719925474099.31e1"];
    numbers.push("1e999", "-1E+999", "1e-999", "3e-324", `0.${"3".repeat(200)}`);
    const texts = numbers.map((number) => `{"rows": [1, {"unit price": ${number}}]}`);

    const jobs = await foreignJobs("rounded", texts);
    for (const job of jobs) {
      assert.throws(() => job.data, /^RangeError: data.rows\[1]\["unit price"] is .* job.bytes/);
    }
    assert.deepEqual(textsOf(jobs), texts);
  });

  await t.test("a job whose handler reads such a number fails, and the next one runs", async () => {
    await created("dead");
    await created("failing", { maxDeliveries: 1, deadLetter: "dead" });
    await post("failing/records", "POST", [{ payload: "1e999" }, { payload: "2" }]);

    const seen = [];
    const worker = new Worker("failing", ({ data }) => seen.push(data), { connection, log() {} });
    await until(async () => seen.length > 0 && (await nodes.sum("dead", "hwm")) === 1);
    await worker.close();

    assert.deepEqual(seen, [2]);
    assert.match(await nodes.narad("narad peek dead --detail"), /data is 1e999, .* to Infinity/);
  });

  await t.test("what is added arrives with its value and its type", async () => {
    const values = [ID, -0, 2 ** 60, 1e21, 5e-324, 0.1 + 0.2, `${ID}`, "\udc00 $1"];
    values.push([...values], { "\ud800": -ID, nested: { zero: -0 } });
    assert.deepEqual(dataOf(await roundTrip("own", values)), values);
  });

  await t.test("null, text that looks like JSON, and deep nesting are stored as JSON", async () => {
    const deep = JSON.parse(`${"[".repeat(1_000)}${"]".repeat(1_000)}`);
    const values = [null, false, "", "null", '{"a":1}', { payload: "\n\u2028", offset: 1 }, deep];

    const wanted = values.map((data) => JSON.stringify(data));
    assert.deepEqual(textsOf(await roundTrip("verbatim", values)), wanted);
  });

  await t.test("other programs read the same numbers, also from a job added again", async () => {
    const text = `{"id":${ID},"float":1.152921504606847e+18,"zero":-0.0}`;
    const again = await roundTrip("again", dataOf(await foreignJobs("first", [text])));
    assert.deepEqual(textsOf(again), [text]);
  });

  await t.test("toJSON, undefined properties and plain instances work as in JSON", async () => {
    const shared = new Mail();
    const values = [
      { at: new Date(0), gone: undefined },
      { url: new URL("http://a/"), bytes: Buffer.from([1]), gone: undefined },
      Object.assign(new Set([1]), { toJSON: () => [1] }),
      { named: { toJSON: (key) => key }, gone: { toJSON() {} }, none: { toJSON: () => null } },
      [shared, shared, Object.create(null), runInNewContext("({ a: [{}] })")],
      JSON.parse(`${"[".repeat(100)}${"]".repeat(100)}`),
    ];

    const wanted = values.map((data) => JSON.stringify(data));
    assert.deepEqual(textsOf(await roundTrip("json", values)), wanted);
  });

  await t.test("what JSON would change is refused, with its place and a remedy", async () => {
    const queue = await created("refused");
    const values = [NaN, -Infinity, 5n, undefined, () => 1, Symbol("a"), new Date(NaN)];
    values.push(new Set([1]), new Map(), /a/, new Error("a"), Promise.resolve(), Object(NaN));
    values.push(new Uint8Array(1), new Float32Array(1), new ArrayBuffer(1), new Money());
    values.push(new Secret(), Object.create({ a: 1 }), { [Symbol("a")]: 1 }, "ab".match(/a/));
    values.push({ toJSON: () => NaN }, { toJSON: () => new Set() });

    for (const value of values) {
      await assert.rejects(queue.add({ to: [1, value] }), /^TypeError: data.to\[1] is .*; \w+/);
    }
    await assert.rejects(queue.add(new Array(1)), /data\[0] is undefined/);
    await assert.rejects(queue.addBulk([{ data: 1 }, { data: { a: NaN } }]), /data.a is NaN/);

    const circle = {};
    circle.left = circle.right = circle;
    await assert.rejects(queue.add(circle), /^TypeError: .*circular/);
    assert.equal(await nodes.sum("refused", "hwm"), 0);
  });

  await t.test("half a surrogate pair is refused outside the data", async () => {
    const queue = await created("halves", { dedupUntilDone: true });
    const half = "\ud800";
    const jobs = [{ key: half }, { dedupId: half }, { headers: { a: half } }];
    jobs.push({ headers: { [half]: "a" } });

    await assert.rejects(queue.addBulk(jobs.map((job) => ({ data: 1, ...job }))), BulkError);
    assert.equal(await nodes.sum("halves", "hwm"), 0);
    await assert.rejects(queue.cancel(half), /well-formed/);
    await assert.rejects(queue.cancel("a", { key: half }), /well-formed/);
  });

  await t.test("a schedule's data follows the same rules", async () => {
    const queue = await created("scheduled");
    const cron = "0 0 1 1 *";
    await assert.rejects(queue.setSchedule("set", { cron, data: [new Set()] }), /data\[0] .* Set/);
    await queue.setSchedule("exact", { cron, data: { id: ID } });
    await post("scheduled/schedules/rounded", "PUT", [{ cron, payload: "1e999" }]);

    const [exact, rounded] = await queue.listSchedules();
    assert.deepEqual(exact.data, { id: ID });
    assert.throws(() => rounded.data, /data is 1e999/);
  });
});
