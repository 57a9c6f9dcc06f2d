// When the frames for the child are written.

import assert from "node:assert/strict";
import type { Socket } from "node:net";
import { Writable } from "node:stream";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";

import { Deployment } from "redis-stream-coordinator/testing";

import { doneFrames } from "../dist/frames.js";
import { Outbox } from "../dist/outbox.js";

const nextTick = () => new Promise((resolve) => process.nextTick(resolve));

test("collected successes wait for the end of the turn, another frame, or a millisecond", async (context) => {
  let now = 0;
  context.mock.method(performance, "now", () => now);
  const writes: Buffer[] = [];
  const socket = new Writable({
    writev(chunks, done) {
      writes.push(Buffer.concat(chunks.map(({ chunk }) => chunk)));
      done();
    },
  });
  const outbox = new Outbox(socket as Socket);
  const writesAfter = async (method: "send" | "collect", call: number) => {
    if (method === "send") outbox.send(doneFrames([call]));
    else outbox.collect(call);
    await nextTick();
    return writes.splice(0);
  };
  assert.deepEqual(await writesAfter("collect", 1), [doneFrames([1])]);
  assert.deepEqual(await writesAfter("collect", 2), []);
  assert.deepEqual(await writesAfter("send", 3), [doneFrames([2, 3])]);
  assert.deepEqual(await writesAfter("collect", 4), []);
  now += 1;
  assert.deepEqual(await writesAfter("collect", 5), [doneFrames([4, 5])]);
  assert.deepEqual(await writesAfter("collect", 6), []);
  await nextTurn();
  assert.deepEqual(writes, [doneFrames([6])]);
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
