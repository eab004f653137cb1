// Failover behind host names and balancers. outages.test.mjs runs this on its three nodes.
import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import dns from "node:dns";
import { setImmediate as nextTurn } from "node:timers/promises";
import { Queue } from "narad";
import { clusterOf } from "./node_modules/narad/dist/cluster.js";
import { lookupFrom } from "./node_modules/narad/dist/names.js";
import { Balancer, numbered, until } from "./support.mjs";

const loopback = (number) => ({ address: `127.0.0.${number}`, family: 4 });

function refuse(outgoing, status, error) {
  const body = JSON.stringify({ error: { message: "cut off", hint: "go elsewhere", ...error } });
  return outgoing.writeHead(status, { "content-type": "application/json" }).end(body);
}

/**
 * Returns a function that fires the latest timer of this length that the calling test has caused.
 * The connections of earlier tests live on, and set such timers too.
 */
function watchTimers(t, ms) {
  const context = new AsyncLocalStorage();
  context.enterWith(t);

  const real = setTimeout;
  const callbacks = [];
  t.mock.method(globalThis, "setTimeout", (callback, delayMs, ...rest) => {
    if (delayMs === ms && context.getStore() === t) callbacks.push(callback);
    return real(callback, delayMs, ...rest);
  });
  return () => callbacks.at(-1)();
}

export async function testNames(t, nodes) {
  await t.test("two dead names take one slot, and hold up no healthy name", async (t) => {
    const hosts = ["dead1.test", "dead2.test", "well.test"];
    const find = (host) => new Promise((end) => lookupFrom(0)(host, {}, (_, found) => end(found)));
    const { mock } = t.mock.method(dns, "lookup", (_, __, end) => end(null, [loopback(1)]));
    await Promise.all(hosts.map(find));

    const open = [];
    mock.mockImplementation((_, __, end) => open.push(end));
    assert.equal(await [...hosts, ...hosts].map(find).at(-1), "127.0.0.1");

    for (const _ of hosts) {
      assert.equal(open.length, 1);
      open.pop()(new Error("no such name"));
      await nextTurn();
    }
    assert.equal(open.length, 0);

    mock.mockImplementation((_, __, end) => end(null, [loopback(2)]));
    assert.equal(await find(hosts[0]), "127.0.0.2");
  });

  await t.test("a timeout ends the idle connections, and leads to the next address", async (t) => {
    const frozen = await Balancer.start(t, [nodes.url("n1")]);
    const { port } = new URL(frozen.connection.servers[0]);
    await Balancer.start(t, [nodes.url("n2")], { host: "127.0.0.2", port });
    t.mock.method(dns, "lookup", (_, __, end) => end(null, [loopback(1), loopback(2)]));

    const connection = { servers: [`http://queue.test:${port}`], callMs: 600_001 };
    const add = () => new Queue("spread", { connection }).add(1);
    await Promise.all([add(), add(), add()]);

    const held = [];
    const timeOut = watchTimers(t, connection.callMs);
    frozen.intercept = (path) => held.push(path);
    const adding = add();
    await until(() => held.length > 0);
    timeOut();

    await adding;
    assert.equal(held.length, 1);
  });

  await t.test("an idle producer lists the members, but not through a URL", async (t) => {
    const wakeUp = watchTimers(t, 20_000);
    await new Queue("spread", { connection: { servers: [nodes.url("n1")] } }).add(1);
    assert.throws(wakeUp);

    const connection = { servers: nodes.connection.servers.slice(0, 1), callMs: 600_002 };
    const { roster } = clusterOf(connection);
    const { mock } = t.mock.method(roster.preferred, "send");
    await new Queue("spread", { connection }).create();
    await until(() => roster.hasChoice);

    // The first node has gone, so another has to be asked.
    mock.mockImplementation(() => Promise.reject(new Error("gone")));
    const lists = t.mock.method(roster, "knowsAny").mock;
    wakeUp();
    await until(() => lists.calls.some((call) => call.result));
  });
}

export async function testRoutes(t, nodes) {
  for (const [status, error] of [
    [503, { code: "unavailable" }],
    [401, { code: "wrongSecret", detail: "unconfirmed" }],
  ]) {
    await t.test(`after ${error.code}, calls stay where they have succeeded`, async (t) => {
      const cut = await Balancer.start(t, [nodes.url("n1")]);
      let refusals = 0;
      cut.intercept = (path, outgoing) =>
        path !== "/healthz" && ++refusals > 0 && refuse(outgoing, status, error);

      // On a busy machine either node could win the first probe, or be late for one.
      const connection = { servers: [...cut.connection.servers, nodes.url("n2")] };
      const { roster } = clusterOf(connection);
      t.mock.method(roster, "prepare", () => {});
      t.mock.method(roster, "judge", () => {});
      await until(() => roster.reach(["n2"]));
      const nowMs = performance.now();
      t.mock.method(performance, "now", () => nowMs);

      const queue = new Queue("spread", { connection });
      for (const { data } of numbered(5)) await queue.add(data);
      assert.equal(refusals, 1);
    });
  }

  await t.test("behind a URL, the first jobs with ids take two requests", async (t) => {
    const balancer = await Balancer.start(t, [nodes.url("n1")]);
    const jobs = numbered(30).map(({ data }) => ({ data, dedupId: `shared-${data}` }));
    await new Queue("spread", { connection: balancer.connection }).addBulk(jobs);
    assert.deepEqual(balancer.paths, ["/v1/topics/spread/owners", "/v1/topics/spread/records"]);
  });

  await t.test("automatic ids go around a slow owner", async (t) => {
    const balancer = await Balancer.start(t, [nodes.url("n1")]);
    const queue = new Queue("spread", { connection: balancer.connection, dedupIds: true });
    let nowMs = performance.now();
    t.mock.method(performance, "now", () => nowMs);
    await queue.add(0);

    balancer.intercept = () => {
      nowMs += 300;
    };
    const slow = await queue.add(1);

    const added = await queue.addBulk(numbered(60));
    assert.ok(added.every((job) => job.offset === undefined || job.partition !== slow.partition));
  });
}
