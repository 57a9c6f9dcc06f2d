// Tests of the installed Node package. scripts/release-test-node prepares the project and runs them.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { existsSync, readdirSync } from "node:fs";
import { createRequire } from "node:module";
import { test } from "node:test";

import { Consumer } from "redis-stream-coordinator";
import { Deployment } from "redis-stream-coordinator/testing";

const require = createRequire(import.meta.url);

test("the package has its types, its command and only the binary of this platform", () => {
  const { version, types } = require("redis-stream-coordinator/package.json");
  assert.ok(existsSync(`node_modules/redis-stream-coordinator/${types}`));
  assert.equal(execFileSync("node_modules/.bin/rsc", ["--version"], { encoding: "utf8" }).split(/\s/)[1], version);
  const installed = readdirSync("node_modules").filter((name) => !name.startsWith("."));
  assert.deepEqual(installed, ["@redis-stream-coordinator", "redis-stream-coordinator"]);
  assert.deepEqual(readdirSync("node_modules/@redis-stream-coordinator"), [`${process.platform}-${process.arch}`]);
});

test("CommonJS publishes and an ES module consumes, with the packed binary", { timeout: 60_000 }, async (t) => {
  const deployment = await Deployment.start();
  t.after(() => deployment.close());
  await deployment.createStream("orders", "billing");
  const { Producer } = require("redis-stream-coordinator");
  await new Producer("orders").publish("customer-7", { amount: 12 });
  const received = [];
  const consumer = new Consumer("orders", "billing");
  await consumer.run(({ key, data }) => {
    received.push([key, data]);
    consumer.stop();
  });
  assert.deepEqual(received, [["customer-7", { amount: 12 }]]);
});
