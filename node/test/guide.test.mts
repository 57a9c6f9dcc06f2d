// Compiles the guides' examples with `tsc --strict`, and runs them.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir, readFile, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";
import { before, test } from "node:test";
import { pathToFileURL } from "node:url";
import { promisify } from "node:util";

import { Deployment } from "redis-stream-coordinator/testing";

import { callRedis } from "../dist/servers.js";
import { waitFor } from "./support.mjs";

const run = promisify(execFile);
// With this variable, a test would report to this file's runner.
delete process.env.NODE_TEST_CONTEXT;

async function readExamples(guide: string): Promise<string[]> {
  const text = await readFile(`../docs/guides/${guide}.md`, "utf8");
  return [...text.matchAll(/^```ts\n([^]*?)^```/gm)].map(([, code]) => code!);
}

before(async () => {
  await mkdir("build/guide", { recursive: true });
  for (const [index, code] of (await readExamples("node")).entries()) {
    // Another program may be using the example's port.
    await writeFile(`build/guide/${index}.mts`, code.replace("listen(9100,", "listen(0,"));
  }
  await writeFile("build/guide/webhooks.mts", (await readExamples("webhooks")).join("\n"));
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
  const source = /^```js\n([^]*?)^```/m.exec(tutorial)![1]!;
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
  assert.match(stdout, /^# pass 3$/m);
});

test("the webhook guide disables a dead endpoint and resends its events", async (context) => {
  let isUp = false;
  const delivered: unknown[] = [];
  const endpoint = createServer(async (request, response) => {
    const event = await json(request);
    if (isUp) delivered.push(event);
    response.writeHead(isUp ? 200 : 503).end();
  }).listen(0, "127.0.0.1");
  context.after(() => endpoint.close());
  await once(endpoint, "listening");
  const url = `http://127.0.0.1:${(endpoint.address() as AddressInfo).port}`;

  await using deployment = await Deployment.start();
  await deployment.createStream("webhooks", "dispatch", { shards: 1 });
  const redisPort = Number(new URL(deployment.urls.redis).port);
  for (const hours of [25, 13, 0]) {
    const id = `${Date.now() - hours * 3_600_000}-0`;
    await callRedis(redisPort, "XADD", "webhooks:0", id, "rsc-key", "acme", "data", `${hours}`);
  }
  const compiled = await readFile("build/guide/webhooks.mjs", "utf8");
  const source = compiled.replace("https://acme.example/hooks", url);
  await writeFile("build/guide/webhooks.mjs", source);
  await writeFile("build/guide/dispatcher.mjs", `${source}\nawait dispatch();`);
  const guide = await import(pathToFileURL("build/guide/webhooks.mjs").href);
  assert.equal(await guide.describe("acme"), "The status is not available.");

  const child = spawn(process.execPath, ["build/guide/dispatcher.mjs"], { stdio: "ignore" });
  context.after(() => child.kill("SIGKILL"));
  await waitFor(async () => /^2 events are waiting.*503/.test(await guide.describe("acme")));
  await guide.disableIfDead("acme");
  await waitFor(async () => `${await guide.failedEvents("acme")}` === "25,13,0");
  isUp = true;
  assert.equal(await guide.resend("acme", url), 3);
  await waitFor(() => `${delivered}` === "25,13,0");
  await waitFor(async () => (await guide.describe("acme")) === "Events are being delivered.");
  child.kill("SIGTERM");
  assert.deepEqual(await once(child, "exit"), [0, null]);
});
