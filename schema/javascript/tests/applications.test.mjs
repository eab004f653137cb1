// The package inside a larger program: beside other libraries, twice, and in a bundle.
import assert from "node:assert/strict";
import { cpSync, mkdirSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { test } from "node:test";
import narad, { Queue, Worker } from "narad";
import { Nodes, ROOT, run, start, until } from "./support.mjs";

const require = createRequire(import.meta.url);
const TOOLS = process.env.NARAD_TOOLS;

cpSync("node_modules/narad", "node_modules/narad-copy", { recursive: true });

/** A server with a worker of each package. A job lasts until its worker has said that it stops. */
function server(topic, packages, prelude) {
  return `
    ${prelude};
    require("node:http").createServer().listen(0, "127.0.0.1");

    for (const name of ${JSON.stringify(packages)}) {
      let log;
      const stop = new Promise((resolve) => (log = resolve)).then(console.log);
      new (require(name).Worker)("${topic}", () => (console.log("began"), stop), { log });
    }`;
}

// Side by side, since each server has 5 s to clean up.
test("inside an application", { concurrency: true }, async (t) => {
  const nodes = await Nodes.start(t, "1");
  const { connection } = nodes;
  const cases = [];
  const check = (name, body) => cases.push(t.test(name, body));

  async function filled(name, values, settings) {
    const queue = new Queue(name, { connection });
    await queue.create({ partitions: 1, ...settings });
    await queue.addBulk(values.map((data) => ({ data })));
  }

  async function signalled(t, signal, topic, packages, prelude = "") {
    await filled(topic, packages);
    const env = { ...nodes.env, NODE_PATH: TOOLS };
    const program = start(t, ["-e", server(topic, packages, prelude)], env);
    await until(() => program.output === "began\n".repeat(packages.length), program);

    program.child.kill(signal);
    await until(() => program.output.includes(`worker of ${topic} at ${signal}`), program);
    return program;
  }

  async function terminated(t, topic, packages, prelude) {
    const program = await signalled(t, "SIGTERM", topic, packages, prelude);
    await until(() => program.hasEnded);

    assert.deepEqual(await program.ended, [null, "SIGTERM"]);
    assert.equal(await nodes.sum(topic, "frontier"), packages.length);
    return program.output;
  }

  check("SIGTERM ends a server after its job", (t) => terminated(t, "served", ["narad"]));
  check("also with two copies", (t) => terminated(t, "twice", ["narad", "narad-copy"]));

  check("also beside signal-exit, whose hooks run", async (t) => {
    const prelude = `
      require("signal-exit-3")(() => {});
      require("signal-exit").onExit(() => console.log("hook"))`;
    assert.match(await terminated(t, "hooked", ["narad"], prelude), /hook\n$/);
  });

  check("also if another worker starts during the stop", (t) => {
    const prelude = `
      const print = console.log;
      console.log = (line) => {
        print(line);
        if (line !== "began") new (require("narad").Worker)("late", () => {});
      }`;
    return terminated(t, "late", ["narad"], prelude);
  });

  check("also if the application cleans up and raises it again", (t) => {
    // The clock is set back, so that the repeat is an early one on any machine.
    const prelude = `
      process.once("SIGTERM", () => {
        const nowMs = performance.now();
        performance.now = () => nowMs - 1_000_000;
        process.kill(process.pid, "SIGTERM");
        setImmediate(() => setImmediate(() => delete performance.now));
      })`;
    return terminated(t, "raised", ["narad"], prelude);
  });

  check("a job fails and is logged even if what it throws cannot be read", async (t) => {
    await filled("unread", []);
    await filled("odd", [0, 1, 2, 3], { maxDeliveries: 1, deadLetter: "unread" });
    const source = `
      const { Postpone, Worker } = require("narad");
      const get = () => { throw new Error("no look"); };
      const { proxy, revoke } = Proxy.revocable({}, {});
      revoke();

      const values = [
        proxy,
        new Proxy({}, { get }),
        Object.defineProperty(new Error(), "stack", { get }),
        Object.defineProperty(new Postpone(), "delayMs", { get }),
      ];
      new Worker("odd", (job) => { throw values[job.data]; });`;

    const program = start(t, ["-e", source], nodes.env);
    await until(async () => (await nodes.sum("unread", "hwm")) === 4, program);
    await until(() => program.errors.match(/failed in delivery 1/g)?.length === 4, program);
  });

  check("a signal that the application handles is not raised again", async (t) => {
    // Of two timers in one process, the package's 5 s would come first.
    const prelude = `
      require("signal-exit").onExit(() => {});
      process.once("SIGHUP", () => setTimeout(process.exit, 6_000, 7))`;

    const program = await signalled(t, "SIGHUP", "handled", ["narad"], prelude);
    assert.deepEqual(await program.ended, [7, null]);
  });

  check("another copy's outcomes and errors count", async () => {
    const copy = require("narad-copy");
    class Own extends narad.Reject {}
    assert.ok(new copy.UnknownOutcomeError("a") instanceof narad.NaradError);
    assert.ok(new copy.Postpone() instanceof narad.Postpone);
    assert.ok(new copy.Retry("a") instanceof narad.Retry);
    assert.ok(new Own() instanceof Own && new Own() instanceof copy.Reject);
    assert.ok(!(new copy.Reject() instanceof Own) && !(new copy.Reject() instanceof narad.Retry));

    await filled("dead", []);
    await filled("rejected", [1], { maxDeliveries: 2, deadLetter: "dead" });
    let runs = 0;
    const handle = () => Promise.reject(new copy.Reject(`run ${++runs}`));

    const worker = new Worker("rejected", handle, { connection, log: () => {} });
    await until(async () => (await nodes.sum("dead", "hwm")) === 1);
    await worker.close();
    assert.equal(runs, 1);
  });

  check("a minified bundle runs in both formats", async () => {
    await filled("bundled", []);
    const contents = `
      import narad, { Worker } from "narad";
      new narad.Queue("bundled").add("ran");
      const worker = new Worker("bundled", (job) => void (console.log(job.data), worker.close()));`;

    const { build } = require(join(TOOLS, "esbuild"));
    const stdin = { contents, resolveDir: "." };

    for (const [format, outfile] of Object.entries({ esm: "bundle.mjs", cjs: "bundle.cjs" })) {
      await build({ stdin, format, outfile, bundle: true, minify: true, platform: "node" });
      assert.equal(await run(process.execPath, [outfile], { env: nodes.env }), "ran\n");
    }
  });

  check("npm installs it from a fresh clone", async () => {
    const sources = join(ROOT, "schema/javascript");
    const filter = (path) => !/\/(node_modules|dist)$/.test(path);
    cpSync(sources, "clone", { recursive: true, filter });
    mkdirSync("fresh");
    writeFileSync("fresh/package.json", "{}");

    // It fetches a compiler and runs it twice, which takes minutes on a busy machine.
    const install = "cd fresh && npm install --prefer-offline --no-audit ../clone";
    await run("bash", ["-c", install], { env: { NODE_ENV: "production" }, timeoutMs: 0 });
    assert.equal(typeof require("./fresh/node_modules/narad").Queue, "function");
  });

  await Promise.all(cases);
});
