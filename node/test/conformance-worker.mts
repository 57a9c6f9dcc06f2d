// The worker of the conformance suite (docs/internals/delivery-tests.md).

import { existsSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import * as rsc from "redis-stream-coordinator";

const log = (line: object) => console.log(JSON.stringify(line));
const encode = (bytes: Uint8Array) => Buffer.from(bytes).toString("base64");
const decode = (text: string) => Buffer.from(text, "base64");
let calls = 0;
let consumer: rsc.Consumer;
/** The producer whose calls the worker makes without waiting for them, and their outcomes. */
let sharedProducer: rsc.Producer | undefined;
const outcomes: Promise<object | null>[] = [];

function mapValues<T, U>(
  values: Record<string, T>,
  convert: (value: T, name: string) => U,
): Record<string, U> {
  return Object.fromEntries(Object.entries(values).map(([name, value]) => [name, convert(value, name)]));
}

function describe(message: rsc.Message) {
  const { id, entryId, keyBytes, data, fields, deliveryCount, lastError, traceparent } = message;
  return {
    id,
    entryId,
    key: encode(keyBytes ?? new Uint8Array()),
    data,
    fields: mapValues(fields, encode),
    deliveryCount,
    lastError,
    traceparent,
  };
}

async function followAction(message: rsc.Message): Promise<void> {
  const action = "action" in message.fields ? JSON.parse(message.text("action")) : {};
  const { waitMs = 0, gate = "", times = Infinity, isStubborn, closes, outcome } = action;
  const isDue = () => message.deliveryCount <= times && !existsSync(gate);
  const deadline = performance.now() + waitMs;
  while (isDue() && performance.now() < deadline && (isStubborn || !message.signal.aborted)) await sleep(20);
  if (closes) await consumer.close();
  if (!isDue() || !outcome) return;
  if (outcome === "permanent") throw new Error("cannot bill", { cause: new rsc.Permanent("no account") });
  throw outcome === "declined" ? new rsc.Declined("300ms") : new Error("out of stock \ud800");
}

async function handle(messages: rsc.Message[]): Promise<void> {
  const call = calls++;
  let end = "threw";
  log({ started: { call, messages: messages.map(describe) } });
  try {
    for (const message of messages) await followAction(message);
    end = messages[0]!.signal.aborted ? "cancelled" : "returned";
  } finally {
    log({ ended: { call, end } });
  }
}

function withUnits(options: Record<string, any>): Record<string, unknown> {
  return mapValues(options, (value, name) => {
    if (name === "redis" && typeof value === "object") return withUnits(value);
    return /(timeout|delay|wait)$/i.test(name) ? `${value}ms` : value;
  });
}

async function execute(command: any): Promise<unknown> {
  const { stream = "orders", group = "g", batches, traceparent } = command;
  const options = withUnits(command.options ?? {});
  if (command.command === "consume") {
    consumer = new rsc.Consumer(stream, group, options);
    const running = batches
      ? consumer.runBatches(handle, batches)
      : consumer.run((message) => handle([message]));
    const { drained, abandoned } = await running;
    return { drained, abandoned };
  }
  if (command.command === "publish") {
    await using producer = new rsc.Producer(stream, options);
    const convert = ({ key, data, fields }: any) => ({
      key: decode(key),
      data,
      fields: mapValues(fields, decode),
    });
    const [first, ...others] = command.messages.map(convert);
    if (others.length > 0) return await producer.publishBatch([first, ...others]);
    return [await producer.publish(first.key, first.data, { fields: first.fields, traceparent })];
  }
  if (command.command === "beginPublish") {
    sharedProducer ??= new rsc.Producer(stream, options);
    const fields = { padding: Buffer.alloc(command.padding) };
    const published = sharedProducer.publish(decode(command.key), command.data, { fields });
    outcomes.push(published.then(() => null, describeError));
    return {};
  }
  if (command.command === "awaitPublishes") return await Promise.all(outcomes.splice(0));
  await using client = new rsc.Group(stream, group, options);
  const key = decode(command.key);
  switch (command.command) {
    case "status": {
      const { state, waiting, attempts, nextAttemptAt } = await client.keyStatus(key);
      return { state, waiting, attempts, hasNextAttempt: nextAttemptAt instanceof Date };
    }
    case "retry":
      return (await client.retry(key)).count;
    case "skip":
      return (await client.skip(key, { backlog: true, cancel: command.cancel })).count;
    case "deadLetters":
      return (await client.deadLetters(key)).map(describe);
    default:
      return await client.redrive(key);
  }
}

function describeError(error: rsc.PublishError): object {
  log({ error: error.message });
  if (!(error instanceof rsc.BatchPublishError))
    return { class: error.name, isRetryable: error.isRetryable ?? false };
  return { results: error.results.map((result) => (result instanceof Error ? result.name : null)) };
}

for await (const line of createInterface(process.stdin)) {
  const command = JSON.parse(line);
  log({ reply: await execute(command).catch(describeError) });
  if (command.command === "consume") break;
}
process.stdin.destroy();
