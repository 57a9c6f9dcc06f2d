// What the clients do without options, and in a bundle.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { connect } from "node:net";
import { test } from "node:test";
import { promisify } from "node:util";

import { build } from "esbuild";
import { Consumer, Group, type GroupOptions, Producer } from "redis-stream-coordinator";

for (const name of Object.keys(process.env)) if (/^RSC_(?!TEST_)/.test(name)) delete process.env[name];

const CLIENTS = [
  (options: GroupOptions) => new Consumer("orders", "billing", options).run(() => {}),
  async (options: GroupOptions) => new Producer("orders", options).start(),
  async (options: GroupOptions) => new Group("orders", "billing", options).keyStatus("a"),
];

test("the variable is named if nothing answers at the default address", async (context) => {
  const socket = connect(8080, "127.0.0.1");
  const isTaken = await once(socket, "connect").then(Boolean, () => false);
  socket.destroy();
  if (isTaken) return context.skip("a program listens at the default address");
  for (const use of CLIENTS) await assert.rejects(use({}), /set RSC_COORDINATOR.*127\.0\.0\.1:8080/);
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
