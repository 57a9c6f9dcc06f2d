import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import * as rsc from "redis-stream-coordinator";
import { createMessage, Deployment } from "redis-stream-coordinator/testing";

import { readKeyStates, SHORT_LEASE, sidecarsOf, waitFor } from "./support.mjs";

const NO_SIGNALS = { handleSignals: false };

function gate() {
  let open!: () => void;
  const opened = new Promise<void>((resolve) => (open = resolve));
  return { open, opened };
}

test("keys run concurrently and each in order, through one child process", async () => {
  await using deployment = await Deployment.start();
  const stream = await deployment.createStream<number>("orders");
  const storage = new AsyncLocalStorage();
  // Together they exceed the producer's window.
  const fields = { padding: "x".repeat(20_000) };
  const numbers = Array.from({ length: 1_000 }, (_, number) => number);
  await storage.run("publisher", () =>
    Promise.all(numbers.map((number) => stream.publish(number % 50, number, { fields }))),
  );
  const received = new Map<string, number[]>();
  const running = new Set<string>();
  let peak = 0;
  const handler = async ({ key, data }: rsc.Message<number>) => {
    assert.ok(!running.has(key));
    assert.equal(storage.getStore(), undefined);
    storage.enterWith(key);
    if (data === 0) assert.equal(sidecarsOf(process.pid).length, 1);
    peak = Math.max(peak, running.add(key).size);
    if (data < 500) await sleep(5);
    received.set(key, [...(received.get(key) ?? []), data]);
    running.delete(key);
  };
  await stream.consume(handler, { concurrency: 16, timeout: "60s" });
  assert.equal(peak, 16);
  assert.equal(received.size, 50);
  for (const [key, data] of received)
    assert.deepEqual(
      data,
      numbers.filter((number) => `${number % 50}` === key),
    );
});

test("data, keys, fields and the trace context arrive exactly", async () => {
  await using deployment = await Deployment.start();
  const stream = await deployment.createStream("orders", "billing", { shards: 1 });
  const bytes = Buffer.from([0xff, 0, 10]);
  const data = {
    id: -(2n ** 70n),
    text: '"\\ 12345678901234567890\n',
    float: 0.1234567890123456,
    none: null,
  };
  const large = "é".repeat(1 << 20);
  const traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
  const published = await stream.publish(2n ** 64n, data, { traceparent, fields: { bytes } });
  await stream.producer().publishBatch([
    { key: bytes, data: large },
    { key: "raw", fields: { data: "[\n9007199254740993, 1e30]" } },
    { key: "invalid", fields: { data: "{secret" } },
  ]);
  const messages: rsc.Message[] = [];
  await stream.consume((message) => messages.push(message), { order: "shard" });
  const [first, second, raw, invalid] = messages as [rsc.Message, rsc.Message, rsc.Message, rsc.Message];
  assert.deepEqual(published, { shard: 0, streamKey: "orders:0", id: first.id });
  assert.deepEqual([first.key, first.data, first.traceparent], ["18446744073709551616", data, traceparent]);
  assert.match(first.text("data"), /^{"id":-1180591620717411303424,/);
  assert.deepEqual([first.fields.bytes, second.keyBytes], [bytes, bytes]);
  assert.ok(second.data === large);
  assert.deepEqual(raw.data, [9007199254740993n, 1e30]);
  assert.throws(() => invalid.data, { name: "DecodeError", message: /is not valid JSON$/ });
  assert.throws(() => first.text("bytes"), rsc.DecodeError);
});

test("a handler's error decides what happens to its message", async (context) => {
  const log = context.mock.method(console, "error", () => {});
  await using deployment = await Deployment.start();
  const stream = await deployment.createStream("orders");
  for (const key of ["permanent", "declined", "failing"]) await stream.publish(key, { key });
  const declined: { at: number; deliveryCount: number }[] = [];
  const handler = ({ key, deliveryCount }: rsc.Message) => {
    if (key === "permanent") throw new Error("outer", { cause: new rsc.Permanent("no account \ud800") });
    if (key === "failing") throw new RangeError("too far");
    if (declined.push({ at: performance.now(), deliveryCount }) === 1) throw new rsc.Declined("0.3s");
  };
  await stream.consume(handler, { maxDeliveries: 3 });
  const deadLetters = (await stream.deadLetters()).map((one) => [one.data, one.deliveryCount, one.lastError]);
  assert.deepEqual(
    new Set(deadLetters),
    new Set([
      [{ key: "permanent" }, 1, "Error: outer: Permanent: no account \ufffd"],
      [{ key: "failing" }, 3, "RangeError: too far"],
    ]),
  );
  assert.equal(declined[1]!.deliveryCount, 1);
  assert.ok(declined[1]!.at - declined[0]!.at >= 300);
  const lines = log.mock.calls.map((call) => String(call.arguments[0]));
  const withStack = lines.filter((line) =>
    /ERROR rsc: handler failed.* key="\w+"[^]*\n +at handler/.test(line),
  );
  assert.equal(withStack.length, 3, "a stack trace for each first failure and dead letter");
  assert.ok(log.mock.calls.every((call) => call.arguments.every((part) => typeof part === "string")));

  await stream.publish("failing", {});
  await assert.rejects(
    stream.consume(handler, { timeout: "2s" }),
    /after 2s; its handler failed with RangeError/,
  );
});

test("a copy of a message has the properties that are computed on demand", () => {
  const message = createMessage({ key: "k", data: 1, id: "5-0" });
  const { signal, keyBytes, publishedAt, fields, text } = { ...message };
  assert.equal(signal, message.signal);
  assert.deepEqual([keyBytes, publishedAt], [Buffer.from("k"), new Date(5)]);
  assert.deepEqual([fields.data, text("data")], [Buffer.from("1"), "1"]);
});

test("a signal that is first read after the timeout is already aborted", async () => {
  await using deployment = await Deployment.start();
  const stream = await deployment.createStream("orders", "billing", { shards: 1 });
  await stream.publish("slow", 1);
  let reason: Error | undefined;
  const handler = async (message: rsc.Message) => {
    if (message.deliveryCount > 1) return;
    await waitFor(async () => (await readKeyStates(deployment.urls.coordinator)).includes("OVERDUE"));
    reason = message.signal.reason;
  };
  await stream.consume(handler, { handlerTimeout: "200ms", timeout: "60s" });
  assert.equal(reason?.name, "TimeoutError");
});

test("a timeout aborts the signal, and only that key waits for the handler", async () => {
  await using deployment = await Deployment.start();
  const stream = await deployment.createStream("orders", "billing", { shards: 1 });
  await stream.publish("slow", 1);
  const events: string[] = [];
  const slow = gate();
  const handler = async ({ key, signal, deliveryCount, lastError }: rsc.Message) => {
    events.push(`${key} ${lastError}`);
    if (key !== "slow" || deliveryCount > 1) return;
    await once(signal, "abort");
    events.push(signal.reason.name);
    await stream.publish("other", 1);
    await slow.opened;
    events.push("returned");
  };
  const consumed = stream.consume(handler, { concurrency: 1, handlerTimeout: "300ms", timeout: "30s" });
  await waitFor(() => events.includes("other null"));
  await waitFor(async () => (await readKeyStates(deployment.urls.coordinator)).includes("OVERDUE"));
  slow.open();
  await consumed;
  assert.deepEqual(events, [
    "slow null",
    "TimeoutError",
    "other null",
    "returned",
    "slow timed out after 300ms",
  ]);
});

for (const [signalName, reason] of [
  ["SIGSTOP", "ShardLostError"],
  ["SIGKILL", "SidecarError"],
  ["SIGKILL", "TimeoutError"],
] as const) {
  test(`a key does not run twice after ${reason} and ${signalName} of the child`, async () => {
    await using deployment = await Deployment.start({ config: SHORT_LEASE });
    const stream = await deployment.createStream("orders", "billing", { shards: 1 });
    await stream.publish("slow", 1);
    const events: string[] = [];
    const slow = gate();
    const handler = async ({ key, signal }: rsc.Message) => {
      if (events.push(key) > 1) return;
      await once(signal, "abort");
      events.push(signal.reason.name);
      await slow.opened;
      events.push("returned");
    };
    const timesOutFirst = reason === "TimeoutError";
    const options = { concurrency: 4, handlerTimeout: timesOutFirst ? "1s" : undefined };
    const run = () => stream.consumer(options).run(handler, NO_SIGNALS);
    let isRestarted = false;
    void run().catch(() => {
      isRestarted = true;
      return run();
    });
    await waitFor(() => events.length > (timesOutFirst ? 1 : 0));
    const sidecar = sidecarsOf(process.pid)[0]!;
    process.kill(sidecar, signalName);
    if (signalName === "SIGSTOP") await sleep(2_500).then(() => process.kill(sidecar, "SIGCONT"));
    await waitFor(() => events.length > 1 && isRestarted === (signalName === "SIGKILL"));
    await stream.publish("other", 1);
    await waitFor(() => events.includes("other"));
    slow.open();
    await stream.waitUntilConsumed("30s");
    assert.deepEqual(events, ["slow", reason, "other", "returned", "slow"]);
  });
}

test("a producer reports each failure with its class", async () => {
  await using deployment = await Deployment.start();
  const stream = await deployment.createStream("orders");
  const producer = stream.producer({ maxMessageSize: 100 });
  await producer.start();
  assert.deepEqual(await producer.health(), { isReady: true, notReadyReason: null });
  await assert.rejects(producer.publish(1.5, 1), TypeError);
  await assert.rejects(producer.publish("a", Buffer.from("a")), TypeError);
  await assert.rejects(producer.publish("a", undefined), /InvalidMessageError: .* data, .* fields$/);
  await assert.rejects(producer.publish("\ud800", 1), rsc.InvalidMessageError);
  await assert.rejects(producer.publish("a", 1, { fields: { "rsc-key": "b" } }), /reserved/);
  const batch = [1, "x".repeat(200), 3].map((data) => ({ key: "a", data }));
  batch.push({ key: "b", data: 4 });
  const error: unknown = await producer.publishBatch(batch).catch((error: unknown) => error);
  assert.ok(error instanceof rsc.BatchPublishError && error.mayBePublished && !error.isRetryable);
  assert.deepEqual(
    error.results.map((result) => (result instanceof Error ? result.name : "published")),
    ["published", "InvalidMessageError", "PublishError", "published"],
  );
  assert.match(await producer.metrics(), /^rsc_client_producer_\w+{.*stream="orders".*} 1$/m);

  const sidecar = sidecarsOf(process.pid)[0]!;
  process.kill(sidecar, "SIGSTOP");
  const interrupted = producer.publish("a", 1);
  await sleep(10);
  process.kill(sidecar, "SIGKILL");
  await assert.rejects(interrupted, { name: "IndeterminateError", mayBePublished: true });

  const pending = producer.publish("a", 1);
  await producer.close();
  await pending;
  await assert.rejects(producer.publish("a", 1), rsc.ProducerClosedError);
  assert.deepEqual(sidecarsOf(process.pid), []);
});

test("a wrong setting rejects with its cause", async () => {
  await using deployment = await Deployment.start();
  await deployment.createStream("orders", "billing");
  const consume = (options: object, stream = "orders", group = "billing") =>
    new rsc.Consumer(stream, group, options).run(() => {}, NO_SIGNALS);
  const publish = async (options: object, stream = "orders") => {
    await using producer = new rsc.Producer(stream, options);
    await producer.publish("a", 1);
  };
  await using producer = new rsc.Producer("orders");
  const delayed: object = { delay: 5_000 };
  const cases: [Promise<unknown>, string, RegExp][] = [
    [producer.publish("a", 1, delayed), "ConfigError", /^unknown option delay$/],
    [producer.publish("a", 1, 5_000 as never), "TypeError", /^options must be an object/],
    [producer.publishBatch([], delayed), "ConfigError", /^unknown option delay$/],
    [producer.publishBatch([{ key: "a", data: 1, ...delayed }]), "ConfigError", /message\.delay$/],
    [consume({ credentials: { token: "a", user: "b" } }), "ConfigError", /credentials\.user$/],
    [consume({ concurency: 2 }), "ConfigError", /^unknown option concurency$/],
    [consume({ concurrency: 0 }), "ConfigError", /^concurrency: must be between 1 and 1000$/],
    [consume({ concurrency: "2" }), "TypeError", /^concurrency must be a number$/],
    [consume({ retryFor: 3600 }), "ConfigError", /^retryFor: expected a duration with a unit/],
    [consume({ order: "random" }), "ConfigError", /'random' for 'order'.*key, shard/],
    [consume({ coordinator: "localhost:8080" }), "ConfigError", /^coordinator: /],
    [consume({ redis: "http://:hunter2@localhost" }), "ConfigError", /^(?!.*hunter2).*redis/],
    [consume({ redis: { urls: deployment.urls.redis, caFile: "ca.pem" } }), "ConfigError", /rediss:/],
    [consume({}, "two words{"), "ConfigError", /stream/],
    [consume({ coordinator: "http://127.0.0.1:1" }), "StartError", /refused/i],
    [consume({ redis: "redis://127.0.0.1:1" }), "StartError", /refused/i],
    [consume({}, "orders", "biling"), "StartError", /does not exist/],
    [publish({}, "order"), "RejectedError", /order/],
    [publish({ coordinator: "http://127.0.0.1:1", publishTimeout: "1s" }), "RoutingError", /refused/i],
    [publish({ redis: "redis://127.0.0.1:1", publishTimeout: "1s" }), "UnavailableError", /refused/i],
  ];
  await Promise.all(cases.map(([result, name, message]) => assert.rejects(result, { name, message })));
});

test("a secret of the environment goes only to the address of the environment", async () => {
  await using deployment = await Deployment.start();
  const stream = await deployment.createStream("orders");
  Object.assign(process.env, { RSC_REDIS_USERNAME: "app", RSC_REDIS_PASSWORD: "wrong" });
  await stream.publish("a", 1);
  await assert.rejects(new rsc.Producer("orders").start(), {
    name: "StartError",
    message: /check RSC_REDIS_USERNAME and RSC_REDIS_PASSWORD/,
  });
});

test("batches run one at a time, and a failure dead-letters only the faulty message", async () => {
  await using deployment = await Deployment.start();
  const stream = await deployment.createStream<number>("orders");
  const numbers = Array.from({ length: 300 }, (_, number) => number);
  await stream.producer().publishBatch(numbers.map((data) => ({ key: data % 10, data })));
  const errors: unknown[] = [];
  const keepError = ({ err }: { err?: unknown }) => err && errors.push(err);
  const consumer = stream.consumer({ logger: { warn: keepError, error: keepError } });
  await assert.rejects(
    consumer.runBatches(() => {}, { maxMessages: 0 }),
    rsc.ConfigError,
  );
  const faulty = new rsc.Permanent("faulty");
  const batches: number[][] = [];
  let running = 0;
  let peak = 0;
  const handler = async (messages: rsc.Message<number>[]) => {
    const batch = messages.map(({ data }) => data);
    if (batch.includes(123)) throw faulty;
    peak = Math.max(peak, ++running);
    await sleep(2);
    running -= 1;
    batches.push(batch);
  };
  const stopped = consumer.runBatches(handler, { maxMessages: 20, ...NO_SIGNALS });
  await stream.waitUntilConsumed("30s");
  consumer.stop();
  await stopped;

  assert.deepEqual([peak, Math.max(...batches.map(({ length }) => length))], [1, 20]);
  const byKey = (first: number, second: number) => (first % 10) - (second % 10);
  assert.deepEqual(batches.flat().sort(byKey), numbers.filter((number) => number !== 123).sort(byKey));
  assert.deepEqual(
    (await stream.deadLetters()).map(({ data }) => data),
    [123],
  );
  assert.ok(errors.length > 1 && errors.every((error) => error === faulty));
});
