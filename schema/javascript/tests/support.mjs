// What the tests share: real nodes, programs, and a balancer that can fail.
import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync } from "node:fs";
import { createServer, request } from "node:http";
import { join, resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

export const ROOT = process.env.NARAD_ROOT;
const PATIENCE_MS = 120_000;

export async function run(program, args, options = {}) {
  const env = { ...process.env, ...options.env };
  const limits = { timeout: PATIENCE_MS, maxBuffer: 1 << 28 };
  return (await promisify(execFile)(program, args, { ...limits, env })).stdout;
}

export async function until(isSo) {
  const endMs = Date.now() + PATIENCE_MS;
  while (!(await isSo())) {
    assert.ok(Date.now() < endMs, `waited in vain for ${isSo}`);
    await sleep(20);
  }
}

export function numbered(count, first = 0) {
  return Array.from({ length: count }, (_, at) => ({ data: first + at }));
}

/** A Node.js process that ends with the test. */
export function start(t, args, env) {
  const child = spawn(process.execPath, args, { env: { ...process.env, ...env } });
  const program = { child, output: "", errors: "", ended: once(child, "close") };
  child.stdout.on("data", (data) => {
    program.output += data;
  });
  child.stderr.on("data", (data) => {
    program.errors += data;
  });

  t.after(() => child.kill("SIGKILL"));
  return program;
}

export class Nodes {
  directory = join(mkdtempSync(resolve("cluster-")), "nodes");

  static async start(t, ...args) {
    const nodes = new Nodes();
    t.after(() => nodes.script(["down"]));
    await nodes.script(["up", ...args]);

    const settings = (await nodes.script(["env"])).matchAll(/(NARAD_\w+)=(\S+)/g);
    nodes.env = Object.fromEntries(Array.from(settings, ([, name, value]) => [name, value]));
    nodes.connection = {
      servers: nodes.env.NARAD_SERVER.replaceAll("\\", "").split(","),
      certsDir: nodes.env.NARAD_CERTS_DIR,
      tokenFile: nodes.env.NARAD_TOKEN_FILE,
    };
    return nodes;
  }

  script(args, env) {
    const own = { NARAD_CLUSTER: this.directory, NARAD_CLUSTER_OWNER: process.pid, ...env };
    return run(join(ROOT, "scripts/cluster.sh"), args, { env: own });
  }

  narad(line) {
    return run("bash", ["-c", line.replaceAll("narad ", '"$NARAD" ')], { env: this.env });
  }

  url(id) {
    const ports = readFileSync(join(this.directory, "nodes", id, "ports"), "utf8");
    return `http://${/^http=(.*)/m.exec(ports)[1]}`;
  }

  /** A figure of `topic describe`, summed over the partitions. */
  async sum(topic, figure) {
    const { partitions } = JSON.parse(await this.narad(`narad topic describe ${topic} --json`));
    return partitions.reduce((sum, partition) => sum + partition[figure], 0);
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
  #turn = 0;

  static async start(t, urls) {
    const balancer = new Balancer();
    const server = createServer((incoming, outgoing) => balancer.#pass(incoming, outgoing, urls));
    await once(server.listen(0, "127.0.0.1"), "listening");
    t.after(() => server.close().closeAllConnections());

    balancer.connection = { servers: [`http://127.0.0.1:${server.address().port}`] };
    return balancer;
  }

  count(pattern) {
    return this.paths.filter((path) => pattern.test(path)).length;
  }

  #pass(incoming, outgoing, urls) {
    const { method, headers, url: path } = incoming;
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
