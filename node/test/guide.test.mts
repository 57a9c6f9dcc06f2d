// Compiles the guide's examples with `tsc --strict`, and runs them.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir, readFile, writeFile } from "node:fs/promises";
import { before, test } from "node:test";
import { promisify } from "node:util";

import { Deployment } from "redis-stream-coordinator/testing";

import { waitFor } from "./support.mjs";

const run = promisify(execFile);
// With this variable, a test would report to this file's runner.
delete process.env.NODE_TEST_CONTEXT;

before(async () => {
  const guide = await readFile("../docs/guides/node.md", "utf8");
  await mkdir("build/guide", { recursive: true });
  for (const [index, [, code]] of [...guide.matchAll(/^```ts\n([^]*?)^```/gm)].entries()) {
    // Another program may be using the example's port.
    await writeFile(`build/guide/${index}.mts`, code!.replace("listen(9100,", "listen(0,"));
  }
  const compilerOptions = { strict: true, target: "es2022", module: "nodenext", types: ["node"] };
  await writeFile("build/guide/tsconfig.json", JSON.stringify({ compilerOptions }));
  await run("node_modules/.bin/tsc", ["--project", "build/guide"]).catch(({ stdout }) => assert.fail(stdout));
});

for (const [name, index] of [
  ["first", 0],
  ["web server", 2],
] as const) {
  test(`the ${name} example consumes until SIGTERM`, async (context) => {
    await using deployment = await Deployment.start();
    const orders = await deployment.createStream("orders", "billing");
    await deployment.createStream("invoices");
    await orders.publish("customer-1", { amount: 1 });
    const child = spawn(process.execPath, [`build/guide/${index}.mjs`], {
      stdio: ["ignore", "ignore", "inherit"],
    });
    context.after(() => child.kill("SIGKILL"));
    await waitFor(() => orders.isConsumed());
    child.kill("SIGTERM");
    assert.deepEqual(await once(child, "exit"), [0, null]);
  });
}

test("the tutorial's consumer handles a payment and rejects a refund", async (context) => {
  await using deployment = await Deployment.start();
  const payments = await deployment.createStream("payments", "tutorial");
  await payments.publish("alice", { amount: -3 });
  await payments.publish("bob", { amount: 9 });

  const tutorial = await readFile("../docs/getting-started.md", "utf8");
  const source = /^```js\n([^]*?)^```/m
    .exec(tutorial)![1]!
    .replace("http://127.0.0.1:8080", deployment.urls.coordinator)
    .replace("redis://127.0.0.1:6379", deployment.urls.redis);
  await writeFile("build/guide/tutorial.mjs", source);
  const child = spawn(process.execPath, ["build/guide/tutorial.mjs"]);
  context.after(() => child.kill("SIGKILL"));
  let output = "";
  child.stdout.on("data", (chunk) => (output += chunk));
  child.stderr.on("data", (chunk) => (output += chunk));

  await waitFor(() => output.includes("bob paid 9") && output.includes("refunds are not supported"));
  child.kill("SIGTERM");
  assert.deepEqual(await once(child, "exit"), [0, null]);
});

test("the guide's tests pass", async () => {
  const { stdout } = await run(process.execPath, ["--test-reporter=tap", "build/guide/3.mjs"]);
  assert.match(stdout, /^# pass 2$/m);
});
