import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import * as rsc from "redis-stream-coordinator";
import { createMessage, Deployment } from "redis-stream-coordinator/testing";

import { LONG_LEASE, readKeyStates, sidecarsOf, waitFor, withLease } from "./support.mjs";

const NO_SIGNALS = { handleSignals: false };

function gate() {
  let open!: () => void;
  const opened = new Promise<void>((resolve) => (open = resolve));
  return { open, opened };
}

test("publishes beyond the window keep their order, and handlers share no context", async () => {
  await using deployment = await Deployment.start({ config: LONG_LEASE });
  const stream = await deployment.createStream<number>("orders");
  const storage = new AsyncLocalStorage();
  const fields = { padding: "x".repeat(1 << 20) };
  const numbers = Array.from({ length: 20 }, (_, number) => number);
  await storage.run("publisher", () =>
    Promise.all(numbers.map((data) => stream.publish(1, data, { fields }))),
  );
  const received: unknown[] = [];
  const handler = ({ data }: rsc.Message) => {
    received.push(storage.getStore() ?? data);
    storage.enterWith("handler");
  };
  await stream.consume(handler, { timeout: "60s" });
  assert.deepEqual(received, numbers);
  assert.equal(sidecarsOf(process.pid).length, 1);
});

test("a shutdown that a handler starts without awaiting it waits for the other handlers", async () => {
  await using deployment = await Deployment.start({ config: LONG_LEASE });
  const stream = await deployment.createStream<string>("orders");
  await stream.publish("slow", "slow");
  const consumer = stream.consumer();
  const events: string[] = [];
  const [isRunning, isClosing] = [gate(), gate()];
  const running = consumer.run(async ({ key }) => {
    if (key === "last") {
      void consumer.close().then(() => events.push("closed"));
      return isClosing.open();
    }
    isRunning.open();
    await isClosing.opened;
    await sleep(200);
    events.push("finished");
  }, NO_SIGNALS);
  await isRunning.opened;
  await stream.publish("last", "last");
  await running;
  await waitFor(() => events.length === 2);
  assert.deepEqual(events, ["finished", "closed"]);
});

test("large integers stay exact, and a field that cannot be decoded throws", () => {
  const message = createMessage({ key: 2n ** 64n, data: { id: -(2n ** 70n), text: "12345678901234567890" } });
  assert.equal(message.key, "18446744073709551616");
  assert.deepEqual(message.data, { id: -(2n ** 70n), text: "12345678901234567890" });
  assert.match(message.text("data"), /^{"id":-1180591620717411303424,/);
  const raw = (data: string | Buffer) => createMessage({ key: "k", fields: { data } });
  assert.deepEqual(raw("[\n9007199254740993, 1e30]").data, [9007199254740993n, 1e30]);
  assert.throws(() => raw("{secret").data, { name: "DecodeError", message: /is not valid JSON$/ });
  assert.throws(() => raw(Buffer.from([0xff])).text("data"), rsc.DecodeError);
});

test("a handler's error is logged with its stack, and named by the test helper", async (context) => {
  const log = context.mock.method(console, "error", () => {});
  await using deployment = await Deployment.start();
  const stream = await deployment.createStream("orders");
  await stream.publish("a", 1);
  const handler = () => assert.fail("too far");
  await waitFor(() => stream.consume(handler, { timeout: "2s" }).catch((error) => /too far/.test(error)));
  const lines = log.mock.calls.map((call) => call.arguments[0]);
  assert.match(lines.join("\n"), /ERROR rsc: handler failed.* key="a"[^]*\n +at handler/);
});

test("a copy of a message has the properties that are computed on demand", () => {
  const message = createMessage({ key: "k", data: 1, entryId: "5-0" });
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

test("a skip aborts the signal with an AbortError", async () => {
  await using deployment = await Deployment.start({ config: LONG_LEASE });
  const stream = await deployment.createStream("chats");
  await stream.publish("chat", 1);
  let reason: Error | undefined;
  const handler = async ({ signal }: rsc.Message) => {
    const group = stream.groupClient();
    await waitFor(() => group.skip("chat", { backlog: true, cancel: true }).catch(() => {}));
    reason = await waitFor(() => signal.reason);
  };
  await stream.consume(handler, { timeout: "60s" });
  assert.equal(reason?.name, "AbortError");
});

for (const [signalName, reason] of [
  ["SIGSTOP", "ShardLostError"],
  ["SIGKILL", "SidecarError"],
  ["SIGKILL", "TimeoutError"],
] as const) {
  test(`a key does not run twice after ${reason} and ${signalName} of the child`, async () => {
    await using deployment = await Deployment.start({ config: withLease(5) });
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
    if (signalName === "SIGSTOP") await sleep(5_500).then(() => process.kill(sidecar, "SIGCONT"));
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
  const batch = [1, "x".repeat(200)].map((data) => ({ key: "a", data }));
  await assert.rejects(producer.publishBatch(batch), { mayBePublished: true, isRetryable: false });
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
    [consume({ order: "random" }), "ConfigError", /^order: must be key or shard$/],
    [consume({ coordinator: "localhost:8080" }), "ConfigError", /^coordinator: /],
    [consume({ redis: "http://:hunter2@localhost" }), "ConfigError", /^(?!.*hunter2).*redis/],
    [consume({ redis: { urls: "redis://a", nodeMappings: new Map() } }), "TypeError", /plain object$/],
    [consume({ concurrency: 2 ** 40 }), "ConfigError", /^concurrency: invalid value/],
    [consume({ maxRetryDelay: "0s" }), "ConfigError", /^maxRetryDelay: must be at least 1 ms$/],
    [consume({}, "two words{"), "ConfigError", /stream/],
  ];
  await Promise.all(cases.map(([result, name, message]) => assert.rejects(result, { name, message })));
});
