import assert from "node:assert/strict";
import { readFileSync, statSync, writeFileSync } from "node:fs";
import http from "node:http";
import net from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "narad";
import { testNames, testRoutes } from "./failover.mjs";
import { partitionForKey } from "./node_modules/narad/dist/owners.js";
import { Turns } from "./node_modules/narad/dist/turns.js";
import { Balancer, Nodes, numbered, run, start, until } from "./support.mjs";

const JOBS = process.env.NARAD_LONG === "1" ? 100_000 : 20_000;
/** Two of these do not fit into one turn. */
const TURN = { data: "x".repeat(600_000) };

async function ownersOf(nodes, topic) {
  const { partitions } = await nodes.describe(topic);
  return partitions.map((partition) => partition.owner);
}

/** Adds a turn for each partition. Returns the nodes that were called and have stored one. */
async function addRound(queue, owners) {
  const added = await queue.addBulk(owners.map(() => TURN));
  const stored = added.filter((job) => job.offset !== undefined);
  return stored.map((job) => owners[job.partition]).sort();
}

/** On a busy machine, an owner can be late for its turn. */
function untilEvenRound(queue, owners) {
  return until(async () => (await addRound(queue, owners)).join() === [...owners].sort().join());
}

test("no job is lost through a killed worker, a restart and a drain", async (t) => {
  const nodes = await Nodes.startReal(t, "3", "--secure");
  await nodes.script(["add"]);

  // Everybody knows only the node that is drained. A trailing comma names no other.
  const servers = nodes.connection.servers.slice(0, 1);
  const env = { ...nodes.env, NARAD_SERVER: `${servers[0]},` };
  const queue = new Queue("ledger", { connection: { ...nodes.connection, servers } });
  await queue.create({ partitions: 4, visibilityMs: 3_000 });

  writeFileSync("ledger", "");
  const runs = () => readFileSync("ledger", "utf8").split("\n").slice(0, -1);
  const work = () => start(t, ["ledger-worker.mjs", "ledger"], env);
  let worker = work();

  const faults = [
    () => {
      worker.child.kill("SIGKILL");
      worker = work();
    },
    () => nodes.script(["restart", "n1"]),
    () => nodes.script(["kill", "n2"]).then(() => nodes.script(["restart", "n2"])),
    () => {
      nodes.mayExit.add("n1");
      return nodes.narad("narad cluster decommission n1 --wait");
    },
    () => nodes.script(["kill", "n1"]).catch(() => "it has ended by itself"),
  ];

  let added = 0;
  const add = (count) => {
    added += count;
    return queue.addBulk(numbered(count, added - count));
  };

  for (const fault of faults) {
    const ledgerBytes = statSync("ledger").size;
    const adding = add(JOBS / faults.length);
    await until(() => statSync("ledger").size > ledgerBytes, worker);

    let isOver = false;
    const failing = Promise.resolve(fault()).finally(() => {
      isOver = true;
    });
    // Without the pause, a faster machine would only add more jobs while the fault lasts.
    while (!isOver) await Promise.all([add(10), sleep(20)]);
    await Promise.all([adding, failing]);
  }

  await add(10);

  // The patience of one wait need not be enough for the whole backlog.
  const doneCount = () => new Set(runs()).size;
  for (let goal = 5_000; goal < added; goal += 5_000) {
    await until(() => doneCount() >= goal, worker);
  }
  await until(() => doneCount() === added, worker);
  t.diagnostic(`jobs: ${added}, lost: 0, repeated: ${runs().length - added}`);

  worker.child.kill("SIGTERM");
  assert.deepEqual(await worker.ended, [0, null], worker.errors);
});

test("a node that hangs or dies holds up no other", async (t) => {
  const nodes = await Nodes.startReal(t, "3");
  const balancer = await Balancer.start(t, [nodes.url("n1"), nodes.url("n2"), nodes.url("n3")]);
  await nodes.narad("narad topic create t --partitions 1 --visibility-ms 2000");

  const [owner] = await ownersOf(nodes, "t");
  const away = ["n1", "n2"].find((id) => id !== owner);
  const direct = { servers: [nodes.url(away), nodes.url(owner)], callMs: 2_000 };

  let added = 0;
  for (const [fault, connection] of [
    ["pause", direct],
    ["kill", balancer.connection],
  ]) {
    const seen = new Set();
    const worker = new Worker("t", (job) => seen.add(job.data), { connection, log: () => {} });
    const queue = new Queue("t", { connection, dedupIds: true });
    await queue.add(added++);
    await nodes.script([fault, away]);

    const first = added;
    for (; added < first + 100; added += 20) await queue.addBulk(numbered(20, added));
    await until(() => numbered(100, first).every(({ data }) => seen.has(data)));
    await worker.close();
  }
});

test("a user who may only produce spreads to a node that has joined later", async (t) => {
  const nodes = await Nodes.startReal(t, "1", "--secure");
  await nodes.narad("narad cluster pause && narad topic create t --partitions 3");
  await nodes.narad("narad user add ann produce:t --no-password && narad cert user ann");

  const { servers, certsDir } = nodes.connection;
  const connection = { servers, certsDir, user: "ann" };
  const queue = new Queue("t", { connection });
  await queue.add(0);

  const owners = ["n1", "n2", "n2"];
  await nodes.script(["add"]);
  for (const partition of [1, 2]) {
    await until(() => nodes.narad(`narad cluster move t/${partition} --to n2`).catch(() => false));
    await nodes.untilSettled("t");
    assert.equal((await ownersOf(nodes, "t"))[partition], "n2");
  }

  await t.test("from a process that was idle, with a turn for each partition", async (t) => {
    const now = performance.now.bind(performance);
    t.mock.method(performance, "now", () => now() + 60_000);
    await untilEvenRound(queue, owners);
  });

  await t.test("from processes that add one job", async () => {
    // Their clocks stand still and their timers are slow, so no owner is late.
    const source = `
      const wait = setTimeout;
      performance.now = () => 0;
      globalThis.setTimeout = (action, ms) => wait(action, 100 * ms);

      const queue = new (require("narad").Queue)("t", ${JSON.stringify({ connection })});
      queue.add(1).then((job) => console.log(String(job.partition)));`;

    const missing = new Set(owners);
    for (let runs = 0; runs < 60 && missing.size > 0; runs++) {
      missing.delete(owners[Number(await run(process.execPath, ["-e", source]))]);
    }
    assert.deepEqual([...missing], []);
  });
});

/** A producer that makes one call at a time on a clock of its own. Each run counts its calls. */
function modelProducer(owners, chars = 200) {
  const turns = new Turns(0);
  let nowMs = 0;

  return (calls, callMs, busy = "") => {
    const counts = { a: 0, b: 0, c: 0 };
    for (let call = 0; call < calls; call++) {
      const turn = turns.take([...owners], chars, nowMs);
      turns.note(turn, nowMs, nowMs + callMs[turn.owner], busy.includes(turn.owner));
      nowMs += callMs[turn.owner];
      counts[turn.owner] += 1;
    }
    return Object.values(counts);
  };
}

test("turns", async (t) => {
  const quick = { a: 10, b: 10, c: 10 };
  const slow = { a: 250, b: 250, c: 250 };

  await t.test("a slow owner gets one second in eleven, until it recovers", () => {
    const produce = modelProducer("abc");
    assert.deepEqual(produce(2_008, { ...quick, a: 250 }), [8, 1_000, 1_000]);
    assert.deepEqual(produce(600, quick), [200, 200, 200]);
  });

  await t.test("equally slow or busy owners get equal shares", () => {
    assert.deepEqual(modelProducer("abc")(120, slow), [40, 40, 40]);
    assert.deepEqual(modelProducer("abc")(30, quick, "abc"), [10, 10, 10]);
  });

  await t.test("a busy owner is left at once, with all its partitions", () => {
    assert.deepEqual(modelProducer("aabc")(201, quick, "a"), [1, 100, 100]);
  });

  await t.test("full turns skip a slow owner, but not a distant one", () => {
    assert.deepEqual(modelProducer("abc", 1 << 20)(201, { ...quick, a: 250 }), [1, 100, 100]);
    assert.deepEqual(modelProducer("abc", 1 << 20)(30, { ...quick, a: 1 }), [10, 10, 10]);
  });

  await t.test("an owner is tried again half a minute after a long stall", () => {
    assert.deepEqual(modelProducer("abc")(3_002, { ...quick, a: 60_000 }), [2, 1_500, 1_500]);
  });
});

// The rules that all clients share are in the table of outage cases.
test("owners and suspects", async (t) => {
  const nodes = await Nodes.startReal(t, "3");
  const urls = ["n1", "n2", "n3"].map((id) => nodes.url(id));

  await t.test("keys hash as in a node", async () => {
    const queue = new Queue("hashed", { connection: nodes.connection });
    await queue.create({ partitions: 7, ordered: true });

    const keys = numbered(100, 1).flatMap(({ data }) => [`é😀${data}`, Buffer.alloc(data, -data)]);
    const added = await queue.addBulk(keys.map((key) => ({ data: 0, key })));
    assert.deepEqual(
      added.map((job) => job.partition),
      keys.map((key) => partitionForKey(key, 7)),
    );
  });

  await nodes.narad("narad cluster pause && narad topic create spread --partitions 3");
  const owners = await ownersOf(nodes, "spread");
  const servers = nodes.connection.servers.slice(0, 1);

  await t.test("a key keeps its way during the turns, and an id goes to its owner", async (t) => {
    const queue = new Queue("spread", { connection: { servers } });
    const { mock } = t.mock.method(http.ClientRequest.prototype, "end");

    async function urlsCalledFor(options) {
      mock.resetCalls();
      await queue.addBulk(owners.flatMap(() => [{ data: "marked", ...options }, TURN]));

      const calls = mock.calls.filter((call) => call.arguments[0]?.includes("marked"));
      return [...new Set(calls.map((call) => `http://${call.this.getHeader("host")}`))];
    }

    await untilEvenRound(queue, owners);
    await until(async () => (await urlsCalledFor({ key: "a" })).length === 1);

    for (const [partition, owner] of owners.entries()) {
      const dedupId = [..."abcdefghij"].find((id) => partitionForKey(id, 3) === partition);
      await until(async () => (await urlsCalledFor({ dedupId })).join() === nodes.url(owner));
    }
  });

  await testNames(t, nodes);
  await testRoutes(t, nodes);

  await t.test("URLs take no turns", async (t) => {
    const balancer = await Balancer.start(t, urls.slice(0, 1));
    await addRound(new Queue("spread", { connection: balancer.connection }), owners);
    assert.deepEqual([...new Set(balancer.paths)], ["/v1/topics/spread/records"]);
  });

  await t.test("an owner's address gets no job if it is silent or another cluster's", async (t) => {
    const [silent, stranger] = [await Balancer.start(t, []), await Balancer.start(t, [])];
    const members = JSON.stringify({ members: [{ id: "n3", incarnation: 1 }] });
    const [held, answered] = [[], []];

    silent.intercept = (path) => held.push(path);
    stranger.intercept = (path, outgoing) => {
      // Failing probes keep a false alarm about n1 from making this the preferred node.
      const status = path === "/healthz" ? 503 : 200;
      outgoing.writeHead(status, { "content-type": "application/json" }).end(members);
      return answered.push(path);
    };

    const { connect } = net;
    const portOf = (url) => Number(new URL(url).port);
    const ports = {
      [portOf(urls[1])]: portOf(silent.connection.servers[0]),
      [portOf(urls[2])]: portOf(stranger.connection.servers[0]),
    };
    t.mock.method(net, "connect", (to) => connect({ ...to, port: ports[to.port] ?? to.port }));

    const queue = new Queue("spread", { connection: { servers, callMs: 600_000 } });
    const areGreeted = () => [held, answered].every((paths) => /members/.test(paths.join()));
    await until(() => addRound(queue, owners).then(areGreeted));
    await addRound(queue, owners);
    assert.doesNotMatch([...held, ...answered].join(), /records/);
  });

  await t.test("queues behind a proxy share one lookup, and send no probes", async (t) => {
    const balancer = await Balancer.start(t, urls);
    const queue = () => new Queue("proxied", { connection: balancer.connection, dedupIds: true });
    await queue().create();

    balancer.lossy = /records/;
    balancer.losses = 3;
    await Promise.all(numbered(20).map(({ data }) => queue().add(data)));
    assert.equal(balancer.count(/owners/), 1);
    assert.equal(balancer.count(/healthz|members/), 0);
  });

  await t.test("a key that gets another owner waits for its open request", async (t) => {
    const balancer = await Balancer.start(t, urls.slice(0, 1));
    const queue = new Queue("grown", { connection: { ...balancer.connection, callMs: 600_000 } });
    await queue.create({ partitions: 1 });

    balancer.holds = /records/;
    const first = queue.add(1, { key: "a", dedupId: "1" });
    await until(() => balancer.release);
    await nodes.narad("narad topic alter grown --partitions 3");

    // Behind a proxy, owners get lanes of their own once one of them is avoided.
    const layout = await (await fetch(`${urls[0]}/v1/topics/grown/owners`)).json();
    const troubled = JSON.stringify({ ...layout, avoided: ["n3"] });
    balancer.intercept = (path, outgoing) =>
      path.endsWith("/owners") &&
      outgoing.writeHead(200, { "content-type": "application/json" }).end(troubled);

    let isStored = false;
    const second = queue.add(2, { key: Buffer.from("a"), dedupId: "2" }).then(() => {
      isStored = true;
    });

    // Another key of the same partition gets through as soon as the new owners are known.
    const key = [..."bcdefghij"].find((key) => partitionForKey(key, 3) === partitionForKey("a", 3));
    const others = [];
    await until(() => others.push(queue.add(0, { key })) && balancer.count(/records/) > 0);
    await Promise.all(others);
    assert.equal(isStored, false);

    balancer.release();
    await Promise.all([first, second]);
  });

  await t.test("neither a suspect nor an abandoned poll keeps a process alive", async (t) => {
    const balancer = await Balancer.start(t, urls.slice(0, 1));
    await nodes.narad("narad topic create left");

    // The timer fires only if something else keeps the process alive.
    const source = `
      const worker = new (require("narad").Worker)("left", () => {}, {
        connection: { callMs: 600_000 },
        log: (line) => (console.log(line), /^avoiding n1/.test(line) && worker.close()),
      });
      worker.done.then(() => setTimeout(() => process.exit(3), 60_000).unref());`;

    balancer.holds = /leases/;
    const env = { NARAD_SERVER: `${balancer.connection.servers[0]},${urls[1]}` };

    // While n2 is paused, the worker can only begin at n1.
    await nodes.script(["pause", "n2"]);
    const program = start(t, ["-e", source], env);
    await until(() => balancer.release, program);

    await nodes.script(["resume", "n2"]);
    await nodes.script(["pause", "n1"]);
    assert.deepEqual(await program.ended, [0, null], program.errors);
    assert.match(program.output, /^avoiding n1: it does not answer$/m);
  });
});
