// The cases of test_javascript.py: node consumer.js CASE QUEUE. The SDK checks the digest of every body.

import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { SQS, QueueDoesNotExist } from "@aws-sdk/client-sqs";
import { Consumer } from "sqs-consumer";

const [, , chosen, name] = process.argv;
const endpoint = process.env.AWS_ENDPOINT_URL;
assert.match(endpoint, /^http:\/\/127\.0\.0\.1:/);
// No call is repeated, so that no fault is hidden.
const sqs = new SQS({ endpoint, maxAttempts: 1 });
const LONG = { VisibilityTimeout: "3600" };
const numbers = (count) => [...Array(count).keys()];

const create = async (QueueName, Attributes) => (await sqs.createQueue({ QueueName, Attributes })).QueueUrl;

async function send(QueueUrl, messages) {
  for (let at = 0; at < messages.length; at += 10) {
    const Entries = messages.slice(at, at + 10).map((message, id) => ({ Id: `${id}`, ...message }));
    assert.equal((await sqs.sendMessageBatch({ QueueUrl, Entries })).Successful.length, Entries.length);
  }
}

// Runs a consumer until it has deleted so many messages, and returns them in that order.
async function consume(queueUrl, count, options) {
  const done = [];
  const all = { messageAttributeNames: ["All"], messageSystemAttributeNames: ["All"], suppressFifoWarning: true };
  const consumer = Consumer.create({ sqs, queueUrl, ...all, ...options });
  consumer.on("message_processed", (message) => done.push(message) === count && consumer.stop());
  consumer.start();
  await once(consumer, "stopped");
  return done;
}

async function assertEmpty(QueueUrl) {
  const { Attributes } = await sqs.getQueueAttributes({ QueueUrl, AttributeNames: ["All"] });
  assert.equal(Attributes.ApproximateNumberOfMessages, "0");
  assert.equal(Attributes.ApproximateNumberOfMessagesNotVisible, "0");
}

const cases = {
  async single() {
    await assert.rejects(sqs.getQueueUrl({ QueueName: name }), QueueDoesNotExist);
    const [url, MessageBody] = [await create(name, LONG), '<é & "😀">\r\n\\'];
    const MessageAttributes = {
      bytes: { DataType: "Binary.png", BinaryValue: new Uint8Array([0, 255]) },
      price: { DataType: "Number", StringValue: "12.50" },
    };
    const { MessageId } = await sqs.sendMessage({ QueueUrl: url, MessageBody, MessageAttributes });
    const [got] = await consume(url, 1, { handleMessage: async (message) => message });
    assert.deepEqual([got.MessageId, got.Body, got.MessageAttributes], [MessageId, MessageBody, MessageAttributes]);
    await assertEmpty(url);
  },

  async batch() {
    const [url, bodies] = [await create(name, LONG), numbers(45).map((number) => `job ${number}`)];
    await send(url, bodies.map((MessageBody) => ({ MessageBody })));
    const got = await consume(url, bodies.length, { batchSize: 10, handleMessageBatch: async (messages) => messages });
    assert.deepEqual(got.map((message) => message.Body).sort(), bodies.sort());
    await assertEmpty(url);
  },

  // The handler waits for a heartbeat, and then for the end of the timeout with which the message was received.
  async heartbeat() {
    const QueueUrl = await create(name, LONG);
    let beaten;
    const shorten = (next, { commandName }) => async (call) => {
      if (commandName === "ReceiveMessageCommand") return next({ ...call, input: { ...call.input, VisibilityTimeout: 1 } });
      if (!commandName.startsWith("ChangeMessageVisibility")) return next(call);
      // Only the first beat is sent, since a later one could cross the delete and be refused.
      const report = beaten;
      beaten = undefined;
      return report ? next(call).finally(report) : { output: {} };
    };
    const client = new SQS({ endpoint, maxAttempts: 1 });
    client.middlewareStack.add(shorten, { step: "initialize" });
    const slowly = async (work) => {
      await new Promise((resolve) => (beaten = resolve));
      await sleep(1_100);
      assert.equal((await sqs.receiveMessage({ QueueUrl })).Messages, undefined);
      return work;
    };
    for (const handler of ["handleMessage", "handleMessageBatch"]) {
      await sqs.sendMessage({ QueueUrl, MessageBody: "slow" });
      const options = { sqs: client, visibilityTimeout: 3_600, heartbeatInterval: 0.5, [handler]: slowly };
      await consume(QueueUrl, 1, options);
    }
    await assertEmpty(QueueUrl);
  },

  async dead_letter() {
    const failed = await create(`${name}-failed`, LONG);
    const { Attributes } = await sqs.getQueueAttributes({ QueueUrl: failed, AttributeNames: ["QueueArn"] });
    const RedrivePolicy = JSON.stringify({ deadLetterTargetArn: Attributes.QueueArn, maxReceiveCount: 3 });
    const queueUrl = await create(name, { ...LONG, RedrivePolicy });
    const { MessageId } = await sqs.sendMessage({ QueueUrl: queueUrl, MessageBody: "poison" });
    const counts = [];
    const handleMessage = async (message) => {
      counts.push(message.Attributes.ApproximateReceiveCount);
      throw new Error("it fails");
    };
    const options = { terminateVisibilityTimeout: true, messageSystemAttributeNames: ["All"] };
    Consumer.create({ sqs, queueUrl, handleMessage, ...options }).start();
    const [dead] = await consume(failed, 1, { handleMessage: async (message) => message });
    assert.deepEqual([dead.MessageId, dead.Body, counts], [MessageId, "poison", ["1", "2", "3"]]);
    assert.ok(dead.Attributes.DeadLetterQueueSourceArn.endsWith(`:${name}`));
  },

  async fifo() {
    const url = await create(`${name}.fifo`, { ...LONG, FifoQueue: "true", ContentBasedDeduplication: "true" });
    const messages = numbers(36).map((number) => ({ MessageBody: `${number}`, MessageGroupId: `g${number % 3}` }));
    await send(url, messages.flatMap((message) => [message, message]));
    const got = await consume(url, messages.length, { batchSize: 10, handleMessageBatch: async (some) => some });
    for (const group of ["g0", "g1", "g2"]) {
      assert.deepEqual(
        got.filter((one) => one.Attributes.MessageGroupId === group).map((one) => one.Body),
        messages.filter((one) => one.MessageGroupId === group).map((one) => one.MessageBody),
      );
    }
    await assertEmpty(url);
  },
};

await cases[chosen]();
// A long poll may still be open.
process.exit(0);
