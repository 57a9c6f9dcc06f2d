// The application in Node, on rsc or groupmq. trial.py describes its input and output.
// Usage: node application.mjs rsc|groupmq PACKAGE_DIRECTORY publish|flood|consume

import { writeSync } from "node:fs";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const CONCURRENCY = Number(process.env.CONCURRENCY);
const TENANT_SEPARATOR = process.env.TENANT_SEPARATOR;
const PROGRESS_EVERY = 1_000;

const [system, directory, role] = process.argv.slice(2);
const require = createRequire(`${directory}/`);
const report = (...event) => writeSync(1, `${JSON.stringify(event)}\n`);
// Date.now has only milliseconds.
const now = () => (performance.timeOrigin + performance.now()) / 1000;
let handled = 0;

async function handle({ seconds, fails, sentAt }) {
  const startedAt = sentAt && now();
  if (seconds) await sleep(seconds * 1000);
  if (fails) throw new Error("this release cannot handle the order");
  if (sentAt) report("probe", sentAt, startedAt);
  handled += 1;
  if (handled === 1 || handled % PROGRESS_EVERY === 0) report("progress", handled, now());
}

function rsc() {
  const { Consumer, Producer } = require(directory);
  const producer = new Producer("orders");
  const options = { concurrency: CONCURRENCY };
  // The package of an older commit may lack this option.
  if (TENANT_SEPARATOR) options.tenantSeparator = TENANT_SEPARATOR;
  const consumer = new Consumer("orders", "billing", options);
  return {
    publish: (batch) => producer.publishBatch(batch.map(([key, data]) => ({ key, data }))),
    consume: () => consumer.run((message) => handle(message.data)),
  };
}

// The intervals and the scan limit are the best that groupmq's reference advises for short jobs, fast recovery
// and many groups.
async function groupmq() {
  const { Queue, Worker } = await import(`${directory}/node_modules/groupmq/dist/index.js`);
  const Redis = require("ioredis");
  const queue = new Queue({
    redis: new Redis(process.env.RSC_REDIS_URL, { maxRetriesPerRequest: null }),
    namespace: "orders",
    jobTimeoutMs: 5_000,
    reserveScanLimit: 100,
    // The default of 3 would drop the messages of a bad release.
    maxAttempts: 1_000,
    // Elsewhere, waiting for a batch would add to the measured latency.
    autoBatch: role === "flood" && { size: 100, maxWaitMs: 10 },
  });
  const options = { queue, concurrency: CONCURRENCY, stalledInterval: 10_000, stalledGracePeriod: 0 };
  return {
    publish: (batch) => Promise.all(batch.map(([groupId, data]) => queue.add({ groupId, data }))),
    consume: () => new Worker({ ...options, handler: (job) => handle(job.data) }).run(),
  };
}

const client = await { rsc, groupmq }[system]();
if (role === "consume") {
  await client.consume();
} else {
  for await (const line of createInterface(process.stdin)) {
    const batch = JSON.parse(line);
    await client.publish(batch);
    for (let published = batch.length; role === "flood"; published += batch.length) {
      report("progress", published, now());
      await client.publish(batch);
    }
  }
  process.exit();
}
