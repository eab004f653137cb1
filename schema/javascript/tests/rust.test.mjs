// Runs the two programs of the Rust client's README, and exchanges typed jobs with them.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { Queue, Worker } from "narad";
import { Nodes, ROOT, startProgram, until } from "./support.mjs";

const MAIL = { to: 'zoë "🍵"@example.org' };

function startExample(t, name, env) {
  return startProgram(t, join(process.env.NARAD_RUST_EXAMPLES, name), [], env);
}

async function stop(program) {
  program.child.kill("SIGTERM");
  assert.deepEqual(await program.ended, [0, null], program.errors);
}

test("the examples are the README's programs", () => {
  const read = (path) => readFileSync(join(ROOT, "wire/client", path), "utf8");
  const blocks = read("README.md").matchAll(/^```rust,no_run\n(.*?)^```$/gms);
  const examples = ["mails", "service"].map((name) => read(`examples/${name}.rs`));

  assert.deepEqual(
    Array.from(blocks, ([, source]) => source),
    examples.map((source) => source.replace(/^\/\/!.*\n\n/, "")),
  );
});

test("Rust works on its own job and on one from Node.js", async (t) => {
  const nodes = await Nodes.start(t, "1");
  const mails = startExample(t, "mails", nodes.env);
  await until(() => mails.output.includes("mail to ann@example.org"), mails);

  await new Queue("mails", { connection: nodes.connection }).add(MAIL);
  await until(() => mails.output.includes(`mail to ${MAIL.to}`), mails);
  await stop(mails);
});

test("Node.js works on a job from the Rust service", async (t) => {
  const nodes = await Nodes.start(t, "1");
  const service = startExample(t, "service", { ...nodes.env, LISTEN: "127.0.0.1:0" });
  await until(() => service.output.endsWith("\n"), service);

  // The service gives up after two seconds, which a busy machine can need.
  const url = `http://${/listening on (.*)/.exec(service.output)[1]}/mails`;
  const headers = { "content-type": "application/json" };
  const post = () => fetch(url, { method: "POST", headers, body: JSON.stringify(MAIL) });
  await until(async () => (await post()).status === 202, service);
  await stop(service);

  let received;
  const take = (job) => {
    received = job.data;
    void worker.close();
  };
  const worker = new Worker("mails", take, { connection: nodes.connection });
  await worker.done;
  assert.deepEqual(received, MAIL);
});
