// The test helpers: the IDs of constructed messages, the timeouts, and the option `repeat`.

import assert from "node:assert/strict";
import { test } from "node:test";

import { type Message, Permanent } from "redis-stream-coordinator";
import { createMessage, Deployment } from "redis-stream-coordinator/testing";

test("constructed messages have IDs of their own", () => {
  const ids = Array.from({ length: 100 }, () => createMessage({ key: "k" }).id);
  assert.equal(new Set(ids).size, 100);
  assert.equal(createMessage({ key: "k", entryId: "5-1", shard: 3 }).id, "5-1@3");
  assert.throws(() => createMessage({ key: "k", entryId: "5-1@3" }), { name: "ConfigError" });
});

test("repeat delivers runs of each key again", async () => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream<string[]>("orders");
  const calls: Record<string, string> = { one: "", other: "" };
  for (const letter of "ABCD") for (const key in calls) await orders.publish(key, [letter]);
  const handler = ({ key, data, deliveryCount }: Message<string[]>) => {
    calls[key] += `${data.pop()}${deliveryCount} `;
  };
  await orders.consume(handler, { repeat: true, timeout: "60s" });
  const expected = "A1 A2 B1 A3 B2 C1 A4 B3 C2 D1 B4 C3 D2 ";
  assert.deepEqual(calls, { one: expected, other: expected });
});

test("the failure of a repeated batch is thrown", async () => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("orders");
  await orders.publish("a", 0);
  const insert = (messages: Message[]) => {
    if (messages.pop()!.deliveryCount > 1) throw new Permanent("duplicate row");
  };
  const consumed = orders.consumeBatches(insert, { repeat: true, timeout: "60s" });
  await assert.rejects(consumed, /already handled: Permanent: duplicate row/);
  assert.deepEqual(await orders.deadLetters(), []);
});

test("a timeout names the waiting keys", async () => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("orders");
  await orders.publish("a", 0);
  await assert.rejects(orders.waitUntilConsumed("10ms"), /key "a": 1 message, not read/);
  const consumed = orders.consume(() => assert.fail("out of stock"), { timeout: "3s" });
  await assert.rejects(consumed, /key "a": 1 message.*out of stock/s);
});
