// The binding of `Group`. The Rust tests cover its requests.

import assert from "node:assert/strict";
import { test } from "node:test";

import * as rsc from "redis-stream-coordinator";
import { createMessage, Deployment } from "redis-stream-coordinator/testing";

import { hasEnded, sidecarsOf, waitFor } from "./support.mjs";

test("a group's errors name their cause, and it outlives its child process", async () => {
  await using deployment = await Deployment.start();
  await deployment.createStream("orders");
  delete process.env.RSC_REDIS_URL;
  await using invalid = new rsc.Group("orders", "orders", { coordinator: "nowhere" });
  await assert.rejects(invalid.retry("k"), rsc.ConfigError);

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
