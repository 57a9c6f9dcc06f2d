// Compiles the guides' examples with `tsc --strict`, and runs them.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { copyFile, mkdir, readFile, writeFile } from "node:fs/promises";
import { createServer, type RequestListener } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";
import { before, test, type TestContext } from "node:test";
import { pathToFileURL } from "node:url";
import { promisify } from "node:util";

import { Declined } from "redis-stream-coordinator";
import { Deployment } from "redis-stream-coordinator/testing";

import { LONG_LEASE, readGroup, waitFor } from "./support.mjs";

const run = promisify(execFile);
// With this variable, a test would report to this file's runner.
delete process.env.NODE_TEST_CONTEXT;

async function readExamples(guide: string): Promise<string[]> {
  const folder = guide === "production" ? "../docs" : "../docs/guides";
  const text = await readFile(`${folder}/${guide}.md`, "utf8");
  // That section shows a part of examples/node, which has tests of its own.
  const programs = text.replace(/^## Run in Nest\n[^]*?(?=^## )/m, "");
  return [...programs.matchAll(/^```ts\n([^]*?)^```/gm)].map(([, code]) => code!);
}

/** Runs a compiled example until the test ends. Its requests to the billing service go to `url`. */
async function start(context: TestContext, example: string, url = "") {
  const compiled = await readFile(`build/guide/${example}.mjs`, "utf8");
  const source = compiled.replace("https://billing.example", url);
  const child = spawn(process.execPath, ["--input-type=module", "--eval", source]);
  context.after(() => child.kill("SIGKILL"));
  const program = { child, output: "" };
  child.stdout.on("data", (chunk) => (program.output += chunk));
  child.stderr.on("data", (chunk) => (program.output += chunk));
  return program;
}

/** Runs an HTTP server until the test ends, and returns its URL. */
async function serve(context: TestContext, listener: RequestListener): Promise<string> {
  const server = createServer(listener).listen(0, "127.0.0.1");
  context.after(() => server.close());
  await once(server, "listening");
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

before(async () => {
  await mkdir("build/guide", { recursive: true });
  for (const guide of ["node", "failures", "deploys", "production", "batches", "tenants"]) {
    for (const [index, code] of (await readExamples(guide)).entries()) {
      // Another program may be using the example's port.
      await writeFile(
        `build/guide/${guide}-${index}.mts`,
        code.replace("listen(9100", 'listen(0, "127.0.0.1"'),
      );
    }
  }
  // The examples of this guide form one program.
  await writeFile("build/guide/testing.mts", (await readExamples("testing")).join("\n"));
  for (const guide of ["webhooks", "chat"]) {
    await copyFile(`../examples/guides/${guide}.ts`, `build/guide/${guide}.mts`);
  }
  const compilerOptions = { strict: true, target: "esnext", module: "nodenext", types: ["node"] };
  await writeFile("build/guide/tsconfig.json", JSON.stringify({ compilerOptions }));
  await run("node_modules/.bin/tsc", ["--project", "build/guide"]).catch(({ stdout }) => assert.fail(stdout));
});

for (const [name, index] of [
  ["first", 0],
  ["web server", 1],
] as const) {
  test(`the ${name} example consumes until SIGTERM`, async (context) => {
    await using deployment = await Deployment.start();
    const orders = await deployment.createStream("order-events", "billing");
    await deployment.createStream("invoice-events");
    await orders.publish("customer-1", { amount: 1 });
    const child = spawn(process.execPath, [`build/guide/node-${index}.mjs`], {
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
  const payments = await deployment.createStream("payment-events", "tutorial");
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

test("the testing guide's tests pass", async () => {
  const { stdout } = await run(process.execPath, ["--test-reporter=tap", "build/guide/testing.mjs"]);
  assert.match(stdout, /^# pass 2$/m);
});

test("the testing guide's tests share a producer at module level", async () => {
  const guide = await readFile("../docs/guides/testing.md", "utf8");
  const example = /^```js\n([^]*?)^```/m.exec(guide)![1]!;
  const hooks = 'import { after as afterAll, before as beforeAll, test } from "node:test";';
  const source = example.replace(/^.* from "vitest";/m, hooks).replace("orders.js", "orders.mjs");
  await writeFile("build/guide/orders.test.mjs", source);
  await writeFile(
    "build/guide/orders.mjs",
    `import { Producer } from "redis-stream-coordinator";
    export const producer = new Producer("order-events");
    export const placeOrder = (customer, amount) => producer.publish(customer, { amount });`,
  );
  const { stdout } = await run(process.execPath, ["--test-reporter=tap", "build/guide/orders.test.mjs"]);
  assert.match(stdout, /^# pass 2$/m);
});

test("the webhook guide disables a dead endpoint and resends its events", async (context) => {
  let isUp = false;
  const delivered: unknown[] = [];
  const url = await serve(context, async (request, response) => {
    if (request.method === "GET") return response.end();
    const event = await json(request);
    if (isUp) delivered.push(event);
    // Following the redirect would lose the event.
    response.writeHead(isUp ? 200 : 302, { location: "/" }).end();
  });

  await using deployment = await Deployment.start();
  await deployment.createStream("webhook-events", "dispatch", { shards: 1 });
  for (const hours of [25, 13, 0]) {
    const id = `${Date.now() - hours * 3_600_000}-0`;
    const command = ["XADD", "webhook-events:0", id, "rsc-key", "acme", "data", `${hours}`];
    await run("redis-cli", ["-u", deployment.urls.redis, ...command]);
  }
  const compiled = await readFile("build/guide/webhooks.mjs", "utf8");
  const source = compiled.replace("https://acme.example/hooks", url);
  await writeFile("build/guide/webhooks.mjs", source);
  await writeFile("build/guide/dispatcher.mjs", `${source}\nawait dispatch();`);
  const guide = await import(pathToFileURL("build/guide/webhooks.mjs").href);
  assert.equal(await guide.describe("acme"), "The status is not available.");

  const child = spawn(process.execPath, ["build/guide/dispatcher.mjs"], { stdio: "ignore" });
  context.after(() => child.kill("SIGKILL"));
  await waitFor(async () => /^2 events are waiting.*302/.test(await guide.describe("acme")));
  await guide.disableIfDead("acme");
  await waitFor(async () => `${await guide.failedEvents("acme")}` === "25,13,0");
  assert.match(await guide.describe("acme"), /disabled/);
  isUp = true;
  assert.equal(await guide.resend("acme", url), 3);
  await waitFor(() => `${delivered}` === "25,13,0");
  await waitFor(async () => (await guide.describe("acme")).startsWith("No events are stuck."));
  child.kill("SIGTERM");
  assert.deepEqual(await once(child, "exit"), [0, null]);
});

test("the chat guide joins waiting lines and stops a turn", async (context) => {
  await using deployment = await Deployment.start();
  const lines = await deployment.createStream("chat-lines", "assistant");
  process.env.APP_REDIS_URL = deployment.urls.redis;
  // The model refuses its first call, and never answers "essay".
  const model = 'if (refusals-- > 0) throw new RateLimited(); await sleep(lines[0] === "essay" ? 6e5 : 6e3';
  const source = (await readFile("build/guide/chat.mjs", "utf8")).replace(/await sleep\(6_?000/, model);
  await writeFile("build/guide/chat-worker.mjs", `${source}\nlet refusals = 1;\nawait work();`);
  const worker = await start(context, "chat-worker");
  const guide = await import(pathToFileURL("build/guide/chat.mjs").href);

  const first = guide.ask("alice", "hello");
  await waitFor(() => worker.output.includes("alice: answering hello"));
  const later = await Promise.all([1, 2, 3, 4].map(() => guide.ask("alice", "more")));
  assert.equal(await first, "You said: hello");
  assert.deepEqual(later, Array(4).fill("You said: more, more, more, more"));

  await lines.publish("alice", { id: "unanswered", text: "essay" });
  await waitFor(() => worker.output.includes("alice: answering essay"));
  await guide.stop("alice");
  assert.equal(await guide.ask("alice", "bye"), "You said: bye");

  await guide.producer.close();
  worker.child.kill("SIGTERM");
  assert.deepEqual(await once(worker.child, "close"), [0, null]);
  assert.equal(worker.output.match(/answering/g)?.length, 4);
  assert.deepEqual(await lines.deadLetters(), []);
});

test("the chat guide waits for a pause, but not beyond its deadline", async () => {
  const { waitForPause } = await import(pathToFileURL("build/guide/chat.mjs").href);
  const withAges = (...ages: number[]) => ages.map((age) => ({ publishedAt: new Date(Date.now() - age) }));

  assert.throws(() => waitForPause(withAges(3_000, 0)), Declined);
  assert.doesNotThrow(() => waitForPause(withAges(3_000, 2_000)));
  assert.doesNotThrow(() => waitForPause(withAges(10_000, 0)));
  assert.doesNotThrow(() => waitForPause(withAges(-8 * 3_600_000)));
});

test("the failures guide gives up, declines and retries", async (context) => {
  const statuses = [429, 503];
  const url = await serve(context, (_request, response) => response.writeHead(statuses.shift() ?? 204).end());
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("order-events", "billing");
  await orders.publish("alice", { number: 1, amount: -3 });
  await orders.publish("alice", { number: 2, amount: 12 });

  const consumer = await start(context, "failures-0", url);
  await waitFor(() => orders.isConsumed());

  const errors = (await orders.deadLetters()).map((letter) => letter.lastError);
  assert.deepEqual(errors, ["Permanent: negative amount"]);
  await waitFor(() => consumer.output.includes("answered 503"));
  assert.doesNotMatch(consumer.output, /answered 429/);
});

test("the deploys guide keeps a job in the old process", async (context) => {
  await using deployment = await Deployment.start({ config: LONG_LEASE });
  const reports = await deployment.createStream("report-jobs", "render", { shards: 1 });
  await reports.publish("long", { pages: 250 });
  const old = await start(context, "deploys-0");
  await waitFor(() => old.output.includes("long: rendered page 0"));

  old.child.kill("SIGTERM");
  const next = await start(context, "deploys-0");
  // The old process could still take the next message until it has noticed the signal.
  await waitFor(async () => {
    const { members } = await readGroup(deployment.urls.coordinator, "report-jobs", "render");
    return members.some(({ state }) => state === "LEAVING" || state === "EXPIRED");
  });
  await reports.publish("short", { pages: 2 });

  await waitFor(() => next.output.includes("short: rendered page 1"));
  assert.doesNotMatch(next.output, /long: rendered/);
  assert.equal(old.child.exitCode, null);
});

test("the production guide repeats a charge with the same idempotency key", async (context) => {
  let hasCrashed = false;
  const keys: unknown[] = [];
  const url = await serve(context, (request, response) => {
    keys.push(request.headers["idempotency-key"]);
    if (hasCrashed) response.writeHead(204).end();
  });
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("order-events", "billing");
  await orders.publish("alice", { id: "order-1", amount: 12 });
  const first = await start(context, "production-0", url);
  await waitFor(() => keys.length > 0);
  await waitFor(async () => {
    const { members } = await readGroup(deployment.urls.coordinator, "order-events");
    return members.some(({ hasWill }) => hasWill);
  });

  first.child.kill("SIGKILL");
  await once(first.child, "exit");
  hasCrashed = true;
  await start(context, "production-0", url);
  await waitFor(() => orders.isConsumed());
  assert.deepEqual(keys.slice(0, 2), ["order-1", "order-1"]);
});

test("the batches guide handles its order", async (context) => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("order-events", "warehouse");
  await orders.publish("alice", { amount: 12 });
  const consumer = await start(context, "batches-0");
  await waitFor(() => consumer.output.includes("inserted [12]"));
  await waitFor(() => orders.isConsumed());
});

test("the tenants guide handles its order", async (context) => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("order-events", "billing");
  await orders.publish("acme:order-7", { amount: 12 });
  const consumer = await start(context, "tenants-0");
  await waitFor(() => consumer.output.includes("handled acme:order-7"));
});
