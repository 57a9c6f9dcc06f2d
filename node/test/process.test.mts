// The life of the child process beside that of Node. These tests need Linux.

import assert from "node:assert/strict";
import { execFile, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import type { ConsumerOptions } from "redis-stream-coordinator";
import { Deployment } from "redis-stream-coordinator/testing";

import { childrenOf, hasEnded, LONG_LEASE, readGroup, sidecarsOf, waitFor, withLease } from "./support.mjs";

const WORKER = fileURLToPath(new URL("worker.mjs", import.meta.url));
const AS_PID_1 = ["unshare", "--user", "--map-root-user", "--pid", "--fork"];
const canBePid1 = spawnSync(AS_PID_1[0]!, [...AS_PID_1.slice(1), "true"]).status === 0;
const NO_WILLS = `${LONG_LEASE}\n[server]\nwills = false`;
/** Several times as long as a key takes to move, so that one which has not moved was kept. */
const QUIET_MS = 1_000;

function startWorker(
  context: TestContext,
  name: string,
  options: ConsumerOptions = {},
  prefix: string[] = [],
) {
  const [program, ...rest] = [...prefix, process.execPath, WORKER, name, JSON.stringify(options)];
  const child = spawn(program!, rest, { detached: true, stdio: ["pipe", "pipe", "ignore"] });
  const lines: string[] = [];
  createInterface(child.stdout).on("line", (line) => lines.push(line));
  const closed = once(child, "close");
  const signalGroup = (signal: string) => process.kill(-child.pid!, signal);
  context.after(() => child.exitCode === null && child.signalCode === null && signalGroup("SIGKILL"));
  return {
    pid: child.pid!,
    lines,
    signalGroup,
    exitCode: async () => (await closed)[0] as number | null,
    printed: (start: string) => waitFor(() => lines.find((line) => line.startsWith(start))),
    release: () => child.stdin.end("\n"),
  };
}

async function deploy(context: TestContext, config: string) {
  const deployment = await Deployment.start({ config });
  context.after(() => deployment.close());
  const orders = await deployment.createStream<string>("orders", "billing", { shards: 1 });
  const invoices = await deployment.createStream("invoices");
  const members = async () => (await readGroup(deployment.urls.coordinator)).members;
  return { orders, invoices, members };
}

/** Starts a worker whose handler is running for the key `a`, and a second one that waits for the shard. */
async function startPair(
  context: TestContext,
  { data = "wait", config = LONG_LEASE, options = {} as ConsumerOptions, prefix = [] as string[] } = {},
) {
  const { orders, invoices, members } = await deploy(context, config);
  await orders.publish("a", data);
  const first = startWorker(context, "first", options, prefix);
  await first.printed("started a 1");
  const second = startWorker(context, "second");
  await waitFor(async () => (await members()).length === 2);
  if (config === LONG_LEASE) {
    await waitFor(async () =>
      (await members()).some((member) => member.memberId === "first" && member.hasWill),
    );
  }
  const node = prefix.length > 0 ? childrenOf(first.pid)[0]! : first.pid;
  const stopping = () =>
    waitFor(async () =>
      (await members()).some(({ memberId, state }) => memberId === "first" && state !== "ACTIVE"),
    );
  return { orders, invoices, first, second, members, stopping, node, sidecar: sidecarsOf(node)[0]! };
}

for (const [signal, prefix] of [
  ["SIGINT", []],
  ["SIGTERM", AS_PID_1],
] as const) {
  const skip = prefix.length > 0 && !canBePid1;
  test(
    `${signal} to both processes drains${prefix.length > 0 ? " as PID 1" : ""}`,
    { skip },
    async (context) => {
      const { orders, invoices, first, second, stopping, node, sidecar } = await startPair(context, {
        prefix: [...prefix],
      });
      process.kill(sidecar, signal);
      process.kill(node, signal);
      await stopping();
      first.release();
      assert.equal(await first.exitCode(), 0);
      assert.deepEqual(first.lines, ["started a 1", "stopped drained=0 abandoned= unconfirmed=false"]);
      assert.ok(hasEnded(sidecar));
      assert.ok(await orders.isConsumed());
      assert.ok(!(await invoices.isConsumed()), "the handler has published during the drain");
      assert.deepEqual(second.lines, []);
    },
  );
}

test("a second signal exits at once", async (context) => {
  const { first, second, stopping } = await startPair(context);
  first.signalGroup("SIGINT");
  await stopping();
  // Signals in quick succession count as one.
  await sleep(300);
  first.signalGroup("SIGINT");
  assert.equal(await first.exitCode(), 130);
  await second.printed("started a 2");
});

test("a handler that outlasts the drain keeps its key until it returns", async (context) => {
  const { first, second } = await startPair(context, { options: { drainTimeout: "100ms" } });
  first.signalGroup("SIGTERM");
  assert.equal(await first.printed("stopped"), "stopped drained= abandoned=0 unconfirmed=true");
  assert.ok(first.lines.includes("aborted ShardLostError"));
  assert.deepEqual(second.lines, []);
  first.release();
  assert.equal(await first.exitCode(), 0);
  await second.printed("started a 2");
});

test("the process ends beside a job that outlasts the drain, and frees its key", async (context) => {
  const { first, second } = await startPair(context, {
    options: { handoffWait: "0s", drainTimeout: "100ms" },
  });
  first.signalGroup("SIGINT");
  assert.equal(await first.exitCode(), 0);
  await second.printed("started a 2");
});

type Pair = Awaited<ReturnType<typeof startPair>>;
const deaths: [string, Parameters<typeof startPair>[1], (pair: Pair) => unknown][] = [
  ["kill -9 of Node, without a will", { config: NO_WILLS }, ({ node }) => process.kill(node, "SIGKILL")],
  ["an uncaught exception", { config: NO_WILLS, data: "throw later" }, ({ first }) => first.release()],
  ["the SIGUSR2 of nodemon", { config: NO_WILLS }, ({ first }) => first.signalGroup("SIGUSR2")],
  ["the death of PID 1", { prefix: AS_PID_1 }, ({ node }) => process.kill(node, "SIGKILL")],
];
for (const [name, setup, kill] of deaths) {
  test(`keys continue after ${name}`, { skip: setup?.prefix && !canBePid1 }, async (context) => {
    const pair = await startPair(context, setup);
    const killedAt = performance.now();
    kill(pair);
    await pair.second.printed("started a 2");
    context.diagnostic(`${Math.round(performance.now() - killedAt)} ms`);
    await waitFor(() => hasEnded(pair.sidecar));
    const first = (await pair.members()).find(({ memberId }) => memberId === "first");
    assert.equal(first?.termination, "PROCESS_ENDED");
  });
}

test("the child's death rejects run, and frees a key only when its handler has ended", async (context) => {
  const { first, second, sidecar } = await startPair(context);
  process.kill(sidecar, "SIGKILL");
  assert.equal(
    await first.printed("rejected"),
    "rejected SidecarError: the rsc child process ended with SIGKILL",
  );
  assert.ok(first.lines.includes("aborted SidecarError"));
  await sleep(QUIET_MS);
  assert.deepEqual(second.lines, []);
  first.release();
  await second.printed("started a 2");
  assert.ok(!hasEnded(first.pid));
});

test("a blocked event loop keeps its key beyond the handler's timeout", async (context) => {
  const options: ConsumerOptions = { handlerTimeout: "100ms", maxDeliveries: 1 };
  const { orders, first, second } = await startPair(context, { data: "block", options });
  await orders.publish("a", "next");
  await orders.publish("b", "other");
  await sleep(2 * QUIET_MS);
  assert.deepEqual(second.lines, []);
  assert.deepEqual(await orders.deadLetters(), []);
  first.release();
  await orders.waitUntilConsumed("60s");
  // The call of the other key has timed out before it could start, which is not its failure.
  const calls = [...first.lines, ...second.lines].filter((line) => line.startsWith("started b"));
  assert.deepEqual(calls, ["started b 1"]);
});

test("a message that kills Node is dead-lettered, and no other", async (context) => {
  const { orders } = await deploy(context, withLease(2));
  await orders.publish("bad", "poison");
  let isDone = false;
  void (async () => {
    while (!isDone) await startWorker(context, "restarted", { retryFor: "1h" }).exitCode();
  })();
  context.after(() => (isDone = true));
  let sent = 0;
  const [deadLetter, ...others] = await waitFor(async () => {
    await orders.publish(`good-${sent++}`, "fine");
    await sleep(100);
    const deadLetters = await orders.deadLetters();
    return deadLetters.length > 0 ? deadLetters : undefined;
  });
  isDone = true;
  assert.deepEqual([deadLetter?.key, others], ["bad", []]);
  assert.match(deadLetter!.lastError!, /crashed/);
  await orders.waitUntilConsumed("60s");
});

test("a pending publish keeps a script alive, and an idle producer does not", async (context) => {
  const { orders } = await deploy(context, LONG_LEASE);
  const script = `
    const producer = new (require("redis-stream-coordinator").Producer)("orders");
    producer.publish("a", 1).then(() => setTimeout(() => producer.publish("a", 2), 20));`;
  await promisify(execFile)(process.execPath, ["--eval", script], { timeout: 30_000 });
  const received: unknown[] = [];
  await orders.consume(({ data }) => received.push(data), { timeout: "60s" });
  assert.deepEqual(received, [1, 2]);
});

test("the servers of a deployment end with a test that is killed", async () => {
  const script = `require("redis-stream-coordinator/testing").Deployment.start().then(() => {
    console.log("started");
    setInterval(() => {}, 1000);
  });`;
  const child = spawn(process.execPath, ["--eval", script]);
  await once(child.stdout, "data");
  const descendants = (pid: number): number[] => childrenOf(pid).flatMap((one) => [one, ...descendants(one)]);
  const servers = descendants(child.pid!);
  assert.ok(servers.length >= 4);
  child.kill("SIGKILL");
  await waitFor(() => servers.every(hasEnded));
});

for (const [ending, action, expected] of [
  ["an exit", "process.exit()", /^(?!.*"level":"(INFO|DEBUG)")/s],
  ["cleanup that is cut off", "process.kill(process.pid)", /WARN rsc: ending the process.*SIGTERM/],
] as const) {
  test(`${ending} logs only warnings and errors`, async (context) => {
    const { orders } = await deploy(context, LONG_LEASE);
    await orders.publish("a", "first");
    const script = `
      setInterval(() => {}, 1000);
      new (require("redis-stream-coordinator").Consumer)("orders", "billing").run(() => { ${action}; });`;
    const { stderr } = await promisify(execFile)(process.execPath, ["--eval", script], { timeout: 60_000 });
    assert.match(stderr, expected);
  });
}
