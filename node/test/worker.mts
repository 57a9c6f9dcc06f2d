// A consumer for process.test.mts. Each message's data says what its handler does in the worker "first".
// Usage: worker.mjs MEMBER_ID [OPTIONS_AS_JSON]

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { Consumer, type Message, Producer } from "redis-stream-coordinator";

const [memberId, options = "{}"] = process.argv.slice(2);

/** Waits for a line from the test. */
async function released(): Promise<void> {
  await once(process.stdin.resume(), "data");
  process.stdin.destroy();
}

async function misbehave({ data, signal }: Message<string>): Promise<void> {
  signal.addEventListener("abort", () => console.log(`aborted ${signal.reason.name}`));
  if (data === "wait") await released();
  if (data === "block") readFileSync(0);
  if (data === "throw later") {
    void released().then(() => {
      throw new Error("uncaught");
    });
    await sleep(60_000);
  }
}

// With this listener, the process waits for a handler that outlasts the drain after SIGTERM. SIGINT has none,
// so the package ends the process.
process.on("SIGTERM", () => {});

await using producer = new Producer("invoices");
const consumer = new Consumer<string>("orders", "billing", {
  concurrency: 4,
  memberId,
  ...JSON.parse(options),
});
try {
  const { drained, abandoned, unconfirmed } = await consumer.run(async (message) => {
    console.log(`started ${message.key} ${message.deliveryCount}`);
    if (message.data === "poison") process.kill(process.pid, "SIGKILL");
    if (memberId === "first") await misbehave(message);
    if (!message.signal.aborted) await producer.publish(message.key, "invoice");
  });
  console.log(`stopped drained=${drained} abandoned=${abandoned} unconfirmed=${unconfirmed}`);
} catch (error) {
  console.log(`rejected ${error}`);
  // The process goes on, as a web server would.
  setInterval(() => {}, 1_000);
}
