// A worker with capnp-es: produces jobs, loses a connection with some of them, then runs and acks each one.
// usage: node example.js HOST:PORT RECORDS
// It logs in with the token in NARAD_TOKEN_FILE, if that is set.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { connect } from "./connection.js";

const BATCH_RECORDS = 500;
/** Long enough that no job of this program comes back by its timeout. */
const VISIBILITY_MS = 600_000;

const [server, records] = [process.argv[2].split(",")[0], Number(process.argv[3])];
const topic = `javascript-${Date.now()}`;

/** Waits for a call's answer, and throws its error. */
async function answerOf(call) {
  const answer = await call.promise();
  for (const result of [answer, ...(answer.results ?? []), ...(answer.acked ?? [])]) {
    if (result._isError ?? result._hasError()) throw new Error(`${result.error.message}; ${result.error.hint}`);
  }
  return answer;
}

/** Opens a connection. Calls on its `node` may begin at once, since they are pipelined on the login. */
function open() {
  const { node, close } = connect(server);
  if (!process.env.NARAD_TOKEN_FILE) return { node, close };
  const login = node.login((params) => {
    params.secret = readFileSync(process.env.NARAD_TOKEN_FILE, "utf8").trim();
  });
  answerOf(login).catch(fail);
  return { node: login.getSession(), close };
}

function produce(node, jobs) {
  const call = node.produce((params) => {
    params.topic = topic;
    const list = params._initRecords(jobs.length);
    jobs.forEach((job, index) => {
      const bytes = Buffer.from(job);
      list.get(index)._initValue(bytes.length).copyBuffer(bytes);
    });
  });
  return answerOf(call);
}

async function consume(node) {
  const call = node.consume((params) => {
    Object.assign(params, { topic, maxRecords: 10, waitMs: 30_000, visibilityMs: VISIBILITY_MS });
  });
  const deliveries = [...(await answerOf(call)).records];
  assert(deliveries.length > 0, "a job is missing");
  return deliveries;
}

function ack(node, deliveries) {
  const call = node.ack((params) => {
    params.topic = topic;
    const leases = params._initLeases(deliveries.length);
    deliveries.forEach(({ lease: { partition, offset, nonce } }, index) => {
      Object.assign(leases.get(index), { partition, offset, nonce });
    });
  });
  return answerOf(call);
}

async function main() {
  const worker = open();
  await answerOf(worker.node.createTopic((params) => Object.assign(params, { name: topic, partitions: 3 })));

  const jobs = Array.from({ length: records }, (_, number) => `job ${number} `.padEnd(200, "."));
  const lost = open();
  for (let from = 0; from < jobs.length; from += BATCH_RECORDS) {
    await produce(lost.node, jobs.slice(from, from + BATCH_RECORDS));
  }
  // capnp-es releases no receipt, so these jobs come back when their connection ends.
  await consume(lost.node);
  lost.close();

  const waiting = new Set(jobs);
  while (waiting.size > 0) {
    const deliveries = await consume(worker.node);
    for (const { record, deliveries: count } of deliveries) {
      const job = Buffer.from(record.value.toUint8Array()).toString();
      assert(waiting.delete(job), `unknown, or delivered twice: ${job}`);
      assert.equal(count, 1, "a delivery that was never confirmed has counted");
    }
    await ack(worker.node, deliveries);
  }
  await answerOf(worker.node.deleteTopic((params) => Object.assign(params, { name: topic })));
  worker.close();
  console.log(`${jobs.length} jobs were produced, delivered once and acked`);
}

function fail(error) {
  console.error(`FAILED: ${error.message}`);
  process.exit(1);
}

main().catch(fail);
