// The binding of `Group`. The Rust tests cover its requests.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import * as rsc from "redis-stream-coordinator";
import { createMessage, Deployment } from "redis-stream-coordinator/testing";

import { hasEnded, LONG_LEASE, sidecarsOf, waitFor } from "./support.mjs";

test("a group acts on a binary key", async () => {
  await using deployment = await Deployment.start({ config: LONG_LEASE });
  const stream = await deployment.createStream<number>("orders");
  const key = Buffer.from([0xff, 0]);
  const published = await stream.producer().publishBatch([0, 1, 2].map((data) => ({ key, data })));
  const consumer = stream.consumer({ retryDelay: "5m", maxRetryDelay: "5m" });
  const running = consumer.run(() => Promise.reject(new Error("down")), { handleSignals: false });
  const group = stream.groupClient();

  await waitFor(async () => (await group.keyStatus(key)).state === "FAILING");
  const status = await group.keyStatus(key);
  assert.deepEqual([status.waiting, status.lastError], [3, "Error: down"]);
  assert.ok(status.nextAttemptAt! > new Date());
  assert.equal((await group.retry(key)).count, 1);
  await waitFor(async () => (await group.keyStatus(key)).attempts === 2);
  assert.equal((await group.skip(key, { backlog: true })).count, 3);
  await stream.waitUntilConsumed("30s");

  const letters = await group.deadLetters(key, { limit: 2 });
  assert.deepEqual(
    letters.map(({ id, data, keyBytes }) => [id, data, keyBytes]),
    [0, 1].map((index) => [published[index]!.id, index, key]),
  );
  assert.deepEqual(letters[0]!.publishedAt, status.oldestPublishedAt);
  assert.equal(await group.redrive(key), 3);
  await consumer.close();
  await running;
});

test("a cancel aborts the handler's signal, and skips only the earlier messages", async () => {
  await using deployment = await Deployment.start({ config: LONG_LEASE });
  const stream = await deployment.createStream<string>("chats");
  const producer = stream.producer();
  const consumer = stream.consumer();
  const signals: AbortSignal[] = [];
  const handle = async ({ data, signal }: rsc.Message<string>) => {
    signals.push(signal);
    if (data === "stopped") await once(signal, "abort");
  };
  const running = consumer.run(handle, { handleSignals: false });
  const group = stream.groupClient();

  await producer.publishBatch([{ key: "chat", data: "stopped" }]);
  await waitFor(() => signals.length === 1);
  await group.skip("chat", { backlog: true, cancel: true });
  await producer.publishBatch([{ key: "chat", data: "next" }]);
  await stream.waitUntilConsumed("30s");
  const reasons = signals.map((signal) => signal.reason?.name);
  assert.deepEqual(reasons, ["AbortError", undefined]);
  const skipped = (await group.deadLetters("chat")).map((letter) => letter.data);
  assert.deepEqual(skipped, ["stopped"]);
  await consumer.close();
  await running;
});

test("a group's errors name their cause, and it outlives its child process", async () => {
  await using deployment = await Deployment.start();
  await deployment.createStream("orders");
  delete process.env.RSC_REDIS_URL;
  await using missing = new rsc.Group("orders", "missing");
  await assert.rejects(missing.keyStatus("k"), { name: "RejectedError", message: /GROUP_NOT_FOUND/ });
  await using invalid = new rsc.Group("orders", "orders", { coordinator: "nowhere" });
  await assert.rejects(invalid.retry("k"), rsc.ConfigError);
  await using away = new rsc.Group("orders", "orders", { coordinator: "http://127.0.0.1:1", timeout: "1ms" });
  await assert.rejects(away.redrive("k"), rsc.CoordinatorError);

  const group = new rsc.Group("orders", "orders");
  await assert.rejects(group.keyStatus("\ud800"), rsc.ConfigError);
  await assert.rejects(group.skip("k", { backlog: true, discard: true }), /reason/);
  const [sidecar] = sidecarsOf(process.pid);
  process.kill(sidecar!, "SIGKILL");
  await waitFor(() => hasEnded(sidecar!));
  const status = await waitFor(() => group.keyStatus(7).catch(() => undefined));
  assert.deepEqual([status.state, status.waiting, status.nextAttemptAt], ["UNKNOWN", null, null]);
  await group.close();
  await assert.rejects(group.retry("k"), rsc.ClosedError);
});

test("a created message has a publish time", () => {
  assert.ok(Date.now() - createMessage({ key: "k" }).publishedAt.getTime() < 60_000);
  assert.deepEqual(createMessage({ key: "k", publishedAt: new Date(5) }).publishedAt, new Date(5));
});
