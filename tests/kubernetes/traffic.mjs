// Publishes numbered orders through a sidecar, and receives the invoices that the example
// application publishes for them. A message's wait spans both streams, on this process's clock.
//
// POST /start and /stop control the traffic. POST /report returns the counts since the last report.
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

const KEYS = Array.from({ length: 16 }, (_, index) => `customer-${index}`);
const INTERVAL_MS = 200;

// When each message without an invoice was published, by "key/number".
const outstanding = new Map();
const highestNumber = new Map();
let running = false;
let counts = newCounts();

function newCounts() {
  return { handled: 0, failed: 0, reordered: 0, duplicated: 0, longestWaitMs: 0 };
}

function recordWait(publishedAt) {
  counts.longestWaitMs = Math.max(counts.longestWaitMs, performance.now() - publishedAt);
}

async function publish(number) {
  const messages = KEYS.map((key) => ({ key, data: { amount: number } }));
  const response = await fetch("http://127.0.0.1:9000/publish/order-events", {
    method: "POST",
    headers: { "content-type": "application/json", authorization: `Bearer ${process.env.RSC_SIDECAR_SECRET}` },
    body: JSON.stringify(messages),
  });
  const outcomes = await response.text();
  if (!response.ok) throw new Error(outcomes);
}

async function publishUntilStopped() {
  for (let number = 1; running; number++) {
    const interval = sleep(INTERVAL_MS);
    for (const key of KEYS) outstanding.set(`${key}/${number}`, performance.now());
    try {
      await publish(number);
    } catch (error) {
      console.error("failed to publish", number, error);
      counts.failed += KEYS.length;
      for (const key of KEYS) outstanding.delete(`${key}/${number}`);
    }
    await interval;
  }
}

function receiveInvoice({ key, data: { amount: number } }) {
  const publishedAt = outstanding.get(`${key}/${number}`);
  if (publishedAt === undefined) {
    counts.duplicated++;
    return;
  }
  outstanding.delete(`${key}/${number}`);
  counts.handled++;
  recordWait(publishedAt);
  if (number < highestNumber.get(key)) counts.reordered++;
  else highestNumber.set(key, number);
}

function report() {
  outstanding.forEach(recordWait);
  const result = { ...counts, outstanding: outstanding.size };
  counts = newCounts();
  return result;
}

const routes = {
  "/invoices": async (request) => receiveInvoice(await json(request)),
  "/report": report,
  "/start": () => {
    running = true;
    publishUntilStopped();
  },
  "/stop": async () => {
    running = false;
    const deadline = performance.now() + 30_000;
    while (outstanding.size > 0 && performance.now() < deadline) await sleep(100);
  },
};

createServer(async (request, response) => {
  response.end(JSON.stringify((await routes[request.url](request)) ?? {}));
}).listen(3000, "127.0.0.1");

process.on("SIGTERM", () => process.exit());
