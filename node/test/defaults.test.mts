// What the clients do without options, and in a bundle.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { connect } from "node:net";
import { test } from "node:test";
import { promisify } from "node:util";

import { build } from "esbuild";
import { Consumer, Group, type GroupOptions, Producer } from "redis-stream-coordinator";
import { Deployment } from "redis-stream-coordinator/testing";

import { readGroup, waitFor } from "./support.mjs";

for (const name of Object.keys(process.env)) if (/^RSC_(?!TEST_)/.test(name)) delete process.env[name];

const CLIENTS = [
  (options: GroupOptions) => new Consumer("orders", "billing", options).run(() => {}),
  async (options: GroupOptions) => new Producer("orders", options).start(),
  async (options: GroupOptions) => new Group("orders", "billing", options).keyStatus("a"),
];

for (const [method, expected] of [
  ["consume", 16],
  ["consumeBatches", 1],
] as const) {
  test(`${method} runs ${expected} calls at once`, async () => {
    await using deployment = await Deployment.start();
    const orders = await deployment.createStream("orders", "billing");
    for (let key = 0; key < 20; key++) await orders.publish(key, key);
    let started = 0;
    let release = () => {};
    const released = new Promise<void>((resolve) => (release = resolve));
    const handler = () => {
      started += 1;
      return released;
    };
    const consumed = orders[method](handler, { timeout: "60s" });
    await waitFor(() => started >= expected);
    const { members } = await readGroup(deployment.urls.coordinator);
    const [member] = members as unknown as { runtimeMaxConcurrency: number }[];
    assert.deepEqual([started, member?.runtimeMaxConcurrency], [expected, expected]);
    release();
    await consumed;
  });
}

test("the variable is named if nothing answers at the default address", async (context) => {
  const socket = connect(8080, "127.0.0.1");
  const isTaken = await once(socket, "connect").then(Boolean, () => false);
  socket.destroy();
  if (isTaken) return context.skip("a program listens at the default address");
  for (const use of CLIENTS) await assert.rejects(use({}), /set RSC_COORDINATOR.*127\.0\.0\.1:8080/);
});

test("any setting rules out the default addresses", async () => {
  const expected = { name: "ConfigError", message: "pass coordinator, or set RSC_COORDINATOR" };
  for (const use of CLIENTS) {
    await assert.rejects(use({ credentials: { token: "secret" } }), expected);
    await assert.rejects(use({ redis: "redis://production" }), expected);
    for (const name of ["RSC_PASSWORD", "RSC_REDIS_URL"]) {
      process.env[name] = "value";
      await assert.rejects(use({}), expected).finally(() => delete process.env[name]);
    }
  }
});

const ADD_REQUIRE = 'import { createRequire } from "module"; const require = createRequire(import.meta.url);';

for (const [file, format, banner] of [
  ["plain.cjs", "cjs", ""],
  ["plain.mjs", "esm", ""],
  ["with-require.mjs", "esm", ADD_REQUIRE],
] as const) {
  test(`the bundle ${file} says to mark the package as external`, async () => {
    const contents =
      'import { Producer } from "redis-stream-coordinator"; new Producer("a").publish("b", 1);';
    const outfile = `build/bundles/${file}`;
    const stdin = { contents, resolveDir: process.cwd() };
    await build({ stdin, outfile, format, banner: { js: banner }, bundle: true, platform: "node" });
    const running = promisify(execFile)(process.execPath, [outfile], { env: {} });
    await assert.rejects(running, { stderr: /Error: .*mark the package as external/ });
  });
}
