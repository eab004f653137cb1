// What the tests share: real nodes, programs, and a balancer that can fail.
import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, readdirSync, readFileSync } from "node:fs";
import { createServer, request } from "node:http";
import https from "node:https";
import { join, resolve } from "node:path";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { Worker } from "narad";

export const ROOT = process.env.NARAD_ROOT;
const PATIENCE_MS = 120_000;

export async function run(program, args, options = {}) {
  const env = { ...process.env, ...options.env };
  const limits = { timeout: options.timeoutMs ?? PATIENCE_MS, maxBuffer: 1 << 28 };
  return (await promisify(execFile)(program, args, { ...limits, env })).stdout;
}

/** Fails at once if `program`, which is to bring the state about, has ended without doing so. */
export async function until(isSo, program) {
  const endMs = Date.now() + PATIENCE_MS;
  for (let pauseMs = 10; !(await isSo()); pauseMs = Math.min(2 * pauseMs, 100)) {
    assert.ok(!program?.hasEnded, `the program has ended before ${isSo}\n${program?.errors}`);
    assert.ok(Date.now() < endMs, `waited in vain for ${isSo}`);
    await sleep(pauseMs);
  }
}

function isRunning(pid) {
  try {
    return !readFileSync(`/proc/${pid}/stat`, "utf8").includes(") Z ");
  } catch {
    return false;
  }
}

export function numbered(count, first = 0) {
  return Array.from({ length: count }, (_, at) => ({ data: first + at }));
}

/** The first jobs of a topic, as a handler gets them. */
export async function take(topic, count, connection) {
  const jobs = [];
  const handle = (job) => jobs.push(job) === count && void worker.close();
  const worker = new Worker(topic, handle, { connection });
  await worker.done;
  return jobs;
}

/** A Node.js process that ends with the test. */
export function start(t, args, env) {
  return startProgram(t, process.execPath, args, env);
}

export function startProgram(t, file, args, env) {
  const child = spawn(file, args, { env: { ...process.env, ...env } });
  const program = { child, output: "", errors: "", ended: once(child, "close") };
  child.stdout.on("data", (data) => {
    program.output += data;
  });
  child.stderr.on("data", (data) => {
    program.errors += data;
  });
  child.on("close", () => {
    program.hasEnded = true;
  });

  t.after(() => child.kill("SIGKILL"));
  process.once("exit", () => child.kill("SIGKILL"));
  return program;
}

export class Nodes {
  directory = join(mkdtempSync(resolve("cluster-")), "nodes");
  /** The nodes that may exit by themselves, as a drained one does. */
  mayExit = new Set();
  #isSteady;

  /** Steady nodes, with which a busy machine causes no detour, election or move. */
  static start(t, ...args) {
    return Nodes.#start(t, true, args);
  }

  /** Nodes with the real thresholds, which soon notice a paused peer. */
  static startReal(t, ...args) {
    return Nodes.#start(t, false, args);
  }

  static async #start(t, isSteady, args) {
    const nodes = new Nodes();
    nodes.#isSteady = isSteady;
    const watch = setInterval(() => nodes.#failIfExited(), 500).unref();
    t.after(() => {
      clearInterval(watch);
      return nodes.script(["down"]);
    });
    await nodes.script(["up", ...args]);

    // The values are quoted for a shell, so a shell has to read them.
    const variables = await run("bash", ["-c", `${await nodes.script(["env"])} env -0`]);
    const settings = variables.matchAll(/\b(NARAD_(?:SERVER|CERTS_DIR|TOKEN_FILE))=([^\0]*)/g);
    nodes.env = Object.fromEntries(Array.from(settings, ([, name, value]) => [name, value]));
    nodes.connection = {
      servers: nodes.env.NARAD_SERVER.split(","),
      certsDir: nodes.env.NARAD_CERTS_DIR,
      tokenFile: nodes.env.NARAD_TOKEN_FILE,
    };
    return nodes;
  }

  /** Ends the process, since its workers would wait for the node for ever and keep it alive. */
  #failIfExited() {
    const home = join(this.directory, "nodes");
    for (const id of existsSync(home) ? readdirSync(home) : []) {
      if (this.mayExit.has(id) || !existsSync(join(home, id, "pid"))) continue;

      // The file is empty for a moment while its node is started.
      const lines = (name) => readFileSync(join(home, id, name), "utf8").split("\n");
      const [started] = lines("pid");
      if (!started || isRunning(started.split(" ")[0])) continue;
      if (lines("stopped").includes(started)) continue;

      console.error(`node ${id} has exited:\n${lines("log").slice(-10).join("\n")}`);
      process.exit(1);
    }
  }

  script(args, env) {
    const own = {
      NARAD_CLUSTER: this.directory,
      NARAD_CLUSTER_OWNER: process.pid,
      NARAD_CLUSTER_STEADY: this.#isSteady ? "1" : "0",
      ...env,
    };
    return run(join(ROOT, "scripts/cluster.sh"), args, { env: own });
  }

  narad(line) {
    return run("bash", ["-c", line.replaceAll("narad ", '"$NARAD" ')], { env: this.env });
  }

  url(id) {
    const ports = readFileSync(join(this.directory, "nodes", id, "ports"), "utf8");
    return `http://${/^http=(.*)/m.exec(ports)[1]}`;
  }

  /** The description of a topic, by n1. */
  async describe(topic) {
    const { certsDir, tokenFile } = this.connection;
    const url = `${this.url("n1")}/v1/topics/${topic}`;

    // A new connection, because a kept one may be closing, and fetch limits the time to connect.
    const call = certsDir
      ? https.request(url.replace("http", "https"), {
          agent: false,
          ca: readFileSync(join(certsDir, "ca.crt")),
          headers: { authorization: `Bearer ${readFileSync(tokenFile, "utf8").trim()}` },
        })
      : request(url, { agent: false });

    const [answer] = await once(call.end(), "response");
    assert.equal(answer.statusCode, 200);
    return await json(answer);
  }

  /** A figure of a topic, summed over the partitions. */
  async sum(topic, figure) {
    const { partitions } = await this.describe(topic);
    return partitions.reduce((sum, partition) => sum + partition[figure], 0);
  }

  /**
   * Waits until these topics have nothing in an ingress WAL, no move under way, and every dead
   * letter stored. All their owners must run.
   */
  untilSettled(...topics) {
    const isSettled = ({ known, target, spent }) => known && target === "" && spent === 0;

    // A look asks one node after another, so it can miss a dead letter that goes from its partition
    // into a WAL meanwhile. The second look finds it.
    return until(async () => {
      for (const topic of [...topics, ...topics]) {
        const { undispatched, partitions } = await this.describe(topic);
        if (undispatched > 0 || !partitions.every(isSettled)) return false;
      }
      return true;
    });
  }
}

/** Passes each request to the next node, and answers 502 if that fails. */
export class Balancer {
  paths = [];
  /** The answers to so many requests that match `lossy` are lost. */
  losses = 0;
  lossy = /./;
  /** So many requests get 404, as from a proxy without a backend. */
  refusals = 0;
  /** The next request that matches is kept back, until `release` is called. */
  holds = undefined;
  release = undefined;
  /** Sees each request first, and returns true to keep it from the nodes. */
  intercept = undefined;
  #turn = 0;

  static async start(t, urls, address = { host: "127.0.0.1", port: 0 }) {
    const balancer = new Balancer();
    const server = createServer((incoming, outgoing) => balancer.#pass(incoming, outgoing, urls));
    await once(server.listen(address), "listening");
    t.after(() => {
      server.close();
      server.closeAllConnections();
    });

    balancer.connection = { servers: [`http://${address.host}:${server.address().port}`] };
    return balancer;
  }

  count(pattern) {
    return this.paths.filter((path) => pattern.test(path)).length;
  }

  #pass(incoming, outgoing, urls) {
    const { method, headers, url: path } = incoming;
    if (this.intercept?.(path, outgoing)) return;

    if (this.holds?.test(path)) {
      this.holds = undefined;
      this.release = () => this.#pass(incoming, outgoing, urls);
      return;
    }

    this.paths.push(path);
    if (this.refusals > 0) {
      this.refusals -= 1;
      return outgoing.writeHead(404).end("404 page not found");
    }

    const isLost = this.lossy.test(path) && this.losses > 0;
    if (isLost) this.losses -= 1;

    const url = urls[this.#turn++ % urls.length];
    const onward = request(url + path, { method, headers }, (answer) => {
      if (isLost) return outgoing.destroy();

      answer.on("error", () => outgoing.destroy());
      answer.pipe(outgoing.writeHead(answer.statusCode, answer.headers));
    });

    onward.on("error", () => outgoing.headersSent || outgoing.writeHead(502).end("no node"));
    outgoing.on("close", () => outgoing.writableFinished || onward.destroy());
    incoming.pipe(onward);
  }
}
