// When the lines for the child are written.

import assert from "node:assert/strict";
import type { Socket } from "node:net";
import { Writable } from "node:stream";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";

import { Deployment } from "redis-stream-coordinator/testing";

import { Outbox } from "../dist/outbox.js";

const nextTick = () => new Promise((resolve) => process.nextTick(resolve));

test("collected lines wait for the end of the turn, another line, or a millisecond", async (context) => {
  let now = 0;
  context.mock.method(performance, "now", () => now);
  const writes: string[] = [];
  const socket = new Writable({
    writev(chunks, done) {
      writes.push(chunks.map(({ chunk }) => chunk).join(""));
      done();
    },
  });
  const outbox = new Outbox(socket as Socket);
  const writesAfter = async (method: "send" | "collect", line: string) => {
    outbox[method](line);
    await nextTick();
    return writes.splice(0);
  };
  assert.deepEqual(await writesAfter("collect", "a"), ["a"]);
  assert.deepEqual(await writesAfter("collect", "b"), []);
  assert.deepEqual(await writesAfter("send", "c"), ["bc"]);
  assert.deepEqual(await writesAfter("collect", "d"), []);
  now += 1;
  assert.deepEqual(await writesAfter("collect", "e"), ["de"]);
  assert.deepEqual(await writesAfter("collect", "f"), []);
  await nextTurn();
  assert.deepEqual(writes, ["f"]);
});

test("only the success of a first attempt is collected", async (context) => {
  context.mock.method(console, "error", () => {});
  const collect = context.mock.method(Outbox.prototype, "collect");
  await using deployment = await Deployment.start();
  const stream = await deployment.createStream("orders");
  await stream.publish("retried", 1);
  const deliveryCounts: number[] = [];
  const failOnce = ({ deliveryCount }: { deliveryCount: number }) => {
    deliveryCounts.push(deliveryCount);
    if (deliveryCount === 1) throw new Error("out of stock");
  };
  await stream.consume(failOnce, { timeout: "60s" });
  assert.deepEqual(deliveryCounts, [1, 2]);
  assert.equal(collect.mock.callCount(), 0);
  await stream.publish("healthy", 1);
  await stream.consume(() => {}, { timeout: "60s" });
  assert.equal(collect.mock.callCount(), 1);
});
