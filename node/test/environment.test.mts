// The package in an application's process: its signals, its trusted CAs and its runtime.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { type AddressInfo, connect } from "node:net";
import { tmpdir } from "node:os";
import { pipeline } from "node:stream";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { createServer } from "node:tls";
import { promisify } from "node:util";

import { Deployment } from "redis-stream-coordinator/testing";

import { LONG_LEASE, readGroup, waitFor } from "./support.mjs";

const run = promisify(execFile);
const PRELUDE = `const { Consumer, Producer } = require("redis-stream-coordinator");`;
/** Longer than the time that the package allows for cleaning up. */
const BEYOND_CLEANUP_MS = 6_000;

/** Runs two consumers beside a web server. The second one drains slowly. */
async function startService(context: TestContext, { before = "", after = "" }) {
  const deployment = await Deployment.start();
  context.after(() => deployment.close());
  const invoices = await deployment.createStream("invoices");
  for (const name of ["quick", "slow"]) await (await deployment.createStream(name)).publish("a", 1);
  const script = `${PRELUDE}
    const { setTimeout: sleep } = require("node:timers/promises");
    require("node:http").createServer().listen(0, "127.0.0.1");
    const producer = new Producer("invoices");
    ${before};
    const quick = new Consumer("quick", "quick").run(() => console.log("started quick"));
    const slow = new Consumer("slow", "slow").run(async () => {
      console.log("started slow");
      await quick;
      await sleep(Number(process.env.DRAIN_MS ?? 0));
      console.log("drained");
    });
    slow.then(async () => {
      await sleep(200);
      console.log("cleaned up");
      ${after};
    });`;
  const child = spawn(process.execPath, ["--eval", script], { stdio: ["ignore", "pipe", "inherit"] });
  context.after(() => child.kill("SIGKILL"));
  let output = "";
  child.stdout.on("data", (chunk) => (output += chunk));
  const closed = once(child, "close");
  await waitFor(() => output.includes("started quick") && output.includes("started slow"));
  return { child, closed, invoices, output: () => output };
}

test("SIGTERM ends a web server after the last drain and the cleanup", async (context) => {
  const before = `process.env.DRAIN_MS = ${BEYOND_CLEANUP_MS}; process.on("beforeExit", () => console.log("idle"))`;
  const { child, closed, output } = await startService(context, { before });
  child.kill("SIGTERM");
  assert.deepEqual(await closed, [0, null]);
  assert.match(output(), /drained\ncleaned up\nidle\n$/);
});

test("SIGINT ends a process that stays busy, after its pending publishes", async (context) => {
  // The publish starts just before the package's timer fires.
  const after = `
    setInterval(() => {}, 1000);
    setTimeout(() => {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ${BEYOND_CLEANUP_MS});
      producer.publish("a", 1);
    })`;
  const { child, closed, invoices } = await startService(context, { after });
  child.kill("SIGINT");
  assert.deepEqual(await closed, [0, null]);
  assert.ok(!(await invoices.isConsumed()));
});

test("a process that handles the signal itself goes on", async (context) => {
  const { child, output } = await startService(context, { before: `process.once("SIGTERM", () => {})` });
  child.kill("SIGTERM");
  await waitFor(() => output().includes("cleaned up"));
  await sleep(BEYOND_CLEANUP_MS);
  assert.deepEqual([child.exitCode, child.signalCode], [null, null]);
});

test("Redis and the coordinator are verified with the CAs that Node trusts", async (context) => {
  const cwd = await mkdtemp(`${tmpdir()}/rsc-`);
  context.after(() => rm(cwd, { recursive: true }));
  const request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256";
  const openssl = (flags: string) => run("openssl", `${request} ${flags}`.split(" "), { cwd });
  await openssl("-subj /CN=ca -keyout ca.key -out ca.pem");
  await openssl("-subj /CN=other -keyout other.key -out other.pem");
  await openssl(
    "-subj /CN=server -keyout server.key -out server.pem -CA ca.pem -CAkey ca.key " +
      "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
  );
  const identity = { cert: await readFile(`${cwd}/server.pem`), key: await readFile(`${cwd}/server.key`) };
  const addTls = async (url: string) => {
    const proxy = createServer(identity, (socket) => {
      pipeline(socket, connect(Number(new URL(url).port), "127.0.0.1"), socket, () => {});
    }).listen(0, "127.0.0.1");
    context.after(() => proxy.close());
    await once(proxy, "listening");
    return `${new URL(url).protocol.replace(":", "s")}://127.0.0.1:${(proxy.address() as AddressInfo).port}`;
  };
  await using deployment = await Deployment.start();
  await deployment.createStream("orders");
  const coordinator = await addTls(deployment.urls.coordinator);
  const urls = await addTls(deployment.urls.redis);
  const publish = (variables: object, caFile?: string) => {
    const options = JSON.stringify({ coordinator, redis: { urls, caFile } });
    const script = `${PRELUDE} new Producer("orders", ${options}).publish("a", 1)`;
    const noSystemCas = { SSL_CERT_FILE: "/nonexistent", SSL_CERT_DIR: "/nonexistent" };
    const env = { ...process.env, ...noSystemCas, NODE_OPTIONS: "--use-bundled-ca", ...variables };
    return run(process.execPath, ["--eval", script], { env });
  };

  const ca = `${cwd}/ca.pem`;
  await publish({ NODE_EXTRA_CA_CERTS: ca });
  await publish({ SSL_CERT_FILE: ca, NODE_OPTIONS: "--use-openssl-ca" });
  await assert.rejects(publish({ SSL_CERT_FILE: ca }), (error: Error) => {
    assert.match(error.message, /certificate.*NODE_EXTRA_CA_CERTS/);
    assert.doesNotMatch(error.message, /-ca-file/);
    return true;
  });
  await assert.rejects(publish({ NODE_EXTRA_CA_CERTS: ca }, `${cwd}/other.pem`), /certificate/);
});

test("a runtime that is too old is refused by name", async () => {
  const script = `process.versions.bun = "1.0.36"; ${PRELUDE} new Consumer("a", "b").run(() => {})`;
  await assert.rejects(run(process.execPath, ["--eval", script]), /SidecarError: Bun 1.0.36 cannot run/);
});

// Set RSC_TEST_BUN to the program to test the real one. Otherwise Node takes the package's path for Bun.
test("Bun consumes, and registers no will, because it cannot hold one", async (context) => {
  await using deployment = await Deployment.start({ config: LONG_LEASE });
  await deployment.createStream("orders", "billing");
  const script = `process.versions.bun ??= "1.5.0"; ${PRELUDE}
    new Producer("orders").publish("a", 1);
    new Consumer("orders", "billing").run(() => console.log("handled"));`;
  const program = process.env.RSC_TEST_BUN ?? process.execPath;
  const child = spawn(program, ["--eval", script], { stdio: ["ignore", "pipe", "inherit"] });
  context.after(() => child.kill("SIGKILL"));
  await once(child.stdout, "data");
  await sleep(1_000);
  const { members } = await readGroup(deployment.urls.coordinator);
  assert.deepEqual(
    members.map(({ hasWill }) => hasWill ?? false),
    [false],
  );
  child.kill("SIGTERM");
  assert.deepEqual(await once(child, "exit"), [0, null]);
});
