// What is refused instead of being acknowledged or confirmed, and the similar things that are not.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { PassThrough, Readable } from "node:stream";
import { test } from "node:test";
import { runInNewContext } from "node:vm";

import { Consumer, Declined, type Handler, type Message } from "redis-stream-coordinator";
import { createMessage, Deployment } from "redis-stream-coordinator/testing";

const NO_SIGNALS = { handleSignals: false };

/** It has the shape of RxJS's class. */
class Observable {
  subscribe() {}
  pipe() {}
}

class User {
  id = 1;
  readonly onChange = () => {};
  subscribe() {}
}

async function save(_: unknown) {}
function* generate() {}
async function* generateAsync() {}

function uninspectable(): object {
  const { proxy, revoke } = Proxy.revocable({}, {});
  revoke();
  return proxy;
}

test("a result that is unfinished work fails its message, and other keys go on", async () => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream<number>("orders", "billing", { shards: 1 });
  const cases: [Handler, RegExp][] = [
    [() => new Observable(), /returned an Observable/],
    [async () => ({ subscribe() {}, "@@observable"() {} }), /returned an Observable/],
    [() => ({ closed: false, unsubscribe() {} }), /returned a Subscription/],
    [() => generate(), /returned a generator/],
    [() => generateAsync(), /returned a generator/],
    [() => save, /returned an async function/],
    [() => [undefined, save], /array that holds an async function/],
    [() => [uninspectable(), save(1)], /holds a promise/],
    [() => [undefined, Promise.reject(new Error("unhandled"))], /holds a promise/],
    [() => [[{ then() {} }]], /holds a promise/],
    [() => new Map([["a", new Set([new Observable()])]]), /holds an Observable/],
  ];
  for (const index of cases.keys()) await orders.publish(index, index);
  await orders.publish("healthy", cases.length);
  const consumer = orders.consumer({ maxDeliveries: 2, logger: { warn() {}, error() {} } });
  const handle: Handler<number> = (message) => cases[message.data]?.[0](message);
  await Promise.race([consumer.run(handle, NO_SIGNALS), orders.waitUntilConsumed("60s")]);
  const deadLetters = await orders.deadLetters();
  assert.equal(deadLetters.length, cases.length);
  for (const { data, deliveryCount, lastError } of deadLetters) {
    assert.match(lastError!, cases[data]![1]);
    assert.equal(deliveryCount, 2);
  }
});

test("unfinished work does not compile, and fails the test helpers", async () => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("orders");
  await orders.publish("a", 1);
  const calls = [
    // @ts-expect-error: an Observable is unfinished work
    () => orders.consume(() => new Observable(), { repeat: true, timeout: "60s" }),
    // @ts-expect-error: these promises would not be awaited
    () => orders.consumeBatches(async (messages) => messages.map(save), { timeout: "60s" }),
  ];
  for (const call of calls) await assert.rejects(call, /TypeError: the handler returned/);
  // @ts-expect-error: a generator does not run by itself
  await assert.rejects(orders.consumer().run(generate), /must not be a generator function/);
  // @ts-expect-error: a generator does not run by itself
  await assert.rejects(orders.consume(generateAsync), /must not be a generator function/);
  assert.equal(await orders.isConsumed(), false);
  const returnsPromises: Handler = () => [save(1)];
  await assert.rejects(orders.consume(returnsPromises, { maxDeliveries: 1 }), /holds a promise/);
});

/** It only has to fail to compile. */
export function runUnfinishedHandlers(consumer: Consumer) {
  // @ts-expect-error: an Observable is unfinished work
  void consumer.run(async ({ key }) => key === "a" && new Observable());
  // @ts-expect-error: these promises would not be awaited
  void consumer.runBatches((messages) => messages.map(save));
}

/** It only has to compile. */
export function runOrdinaryHandlers<T, Row>(consumer: Consumer<T>, query: (data: T) => Promise<Row>) {
  void consumer.run(({ data }) => data);
  void consumer.run(({ data }) => query(data));
  void consumer.run((): unknown => 1);
  void consumer.run((): any => 1);
  void consumer.run(async (): Promise<any[]> => []);
  void consumer.run(() => new User());
  void consumer.run(() => assert.fail());
  void consumer.runBatches((messages) => Promise.all(messages.map(save)));
}

test("ordinary results are acknowledged", async () => {
  const cycle: unknown[] = [];
  cycle.push(cycle);
  const results = [
    [{ id: 1 }, null, new User()],
    Object.assign(new User(), { orders: Promise.resolve([]) }),
    User,
    new Map([["callback", save]]),
    { closed: true, unsubscribe() {} },
    cycle,
    [uninspectable()],
    // A query builder, the cursor of a query, and a logger such as winston.
    { then: (resolve: () => void) => resolve() },
    { next() {}, [Symbol.asyncIterator]: generateAsync },
    new PassThrough(),
  ];
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream<number>("orders");
  for (const index of results.keys()) await orders.publish("a", index);
  await orders.consume(({ data }) => results[data], { timeout: "60s" });
});

test("an array that every call returns is searched each time", async () => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("orders");
  for (const data of [false, true]) await orders.publish("a", data);
  const pending: unknown[] = [];
  const handle: Handler = ({ data }) => {
    if (data) pending.push(save(data));
    return pending;
  };
  await assert.rejects(orders.consume(handle, { timeout: "60s" }), /holds a promise/);
});

test("a Map that every call returns is searched once", async (context) => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("orders");
  for (const key of "abc") await orders.publish(key, 1);
  const latest = new Map<string, Message>();
  const search = context.mock.method(latest, "values");
  await orders.consume((message) => latest.set(message.key, message), { timeout: "60s" });
  assert.equal(search.mock.callCount(), 1);
});

test("data that JSON would lose is refused with its path", () => {
  const cases: [unknown, string][] = [
    [save(1), "a promise"],
    [{ then() {}, toJSON: () => ({ isFulfilled: false }) }, "a promise"],
    [new Observable(), "an Observable"],
    [generate(), "a generator or iterator"],
    [Readable.from([]), "a stream"],
    [{ [Symbol.iterator]: generate }, "an iterable"],
    [new Map([["secret", 1]]), "an instance of Map"],
    [runInNewContext("new Set([1])"), "an instance of Set"],
    [{ toJSON: () => new WeakMap() }, "an instance of WeakMap"],
    [new Float32Array(1), "an instance of Float32Array"],
    [/secret/, "an instance of RegExp"],
    [new URLSearchParams("secret=1"), "an instance of URLSearchParams"],
    [Object.assign(new RangeError("secret"), { code: 1 }), "an Error"],
    [NaN, "a number that is not finite"],
    [Object(-Infinity), "a number that is not finite"],
    [new Date("never"), "an invalid Date"],
    [Symbol("secret"), "a symbol"],
    [() => 1, "a function"],
  ];
  for (const [value, kind] of cases) {
    const data = { customer: { id: 1 }, items: [{ tags: [] }, { tags: [1, value] }] };
    const message = `data.items[1].tags[1] is ${kind}, which JSON cannot store`;
    assert.throws(() => createMessage({ key: "a", data }), { name: "TypeError", message });
  }
  assert.throws(() => createMessage({ key: "a", data: NaN }), /^TypeError: data is a number/);
});

test("other data is stored as JSON.stringify writes it", () => {
  const data = {
    user: new User(),
    at: new Date(0),
    omitted: undefined,
    list: [undefined, null, {}, Object.create(null), Object("a"), Object(0), Object(false), "\ud800"],
    error: Object.assign(new Error(), { toJSON: () => "failed" }),
    tagged: { [Symbol.toStringTag]: "Money", cents: 1 },
    page: { rows: [], [Symbol.asyncIterator]: generateAsync },
    bytes: Buffer.from("a"),
  };
  // Alone, a plain value takes the encoder's quicker path.
  for (const value of [data, ...Object.values(data), ...data.list]) {
    assert.equal(createMessage({ key: "a", data: { value } }).text("data"), JSON.stringify({ value }));
  }
  const cycle: unknown[] = [];
  cycle.push(cycle, cycle);
  assert.throws(() => createMessage({ key: "a", data: cycle }), /^TypeError: .*circular/);
});

test("a Uint8Array is stored as a Buffer is", () => {
  const expected = JSON.stringify({ bytes: Buffer.from([1, 2]) });
  for (const bytes of [Uint8Array.of(0, 1, 2).subarray(1), runInNewContext("Uint8Array.of(1, 2)")]) {
    assert.equal(createMessage({ key: "a", data: { bytes } }).text("data"), expected);
  }
});

test("a duration is what the rsc command accepts", () => {
  const path = new URL("../../crates/protocol/tests/duration-vectors.json", import.meta.url);
  const vectors: { milliseconds: Record<string, number>; refused: string[] } = JSON.parse(
    readFileSync(path, "utf8"),
  );
  for (const [text, milliseconds] of Object.entries(vectors.milliseconds)) {
    assert.equal(new Declined(text).delayMs, milliseconds, text);
  }
  for (const text of vectors.refused) assert.throws(() => new Declined(text), { name: "ConfigError" }, text);
});

test("a computed duration is rounded up to milliseconds", () => {
  assert.equal(new Declined(`${1 / 3}s`).delayMs, 334);
  assert.equal(new Declined(`${1e-7}s`).delayMs, 1);
});

test("a publish refuses arguments from which it would take nothing", async () => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("orders");
  const producer = orders.producer();
  const message = { key: "a", data: 1 };
  for (const messages of [
    generateAsync(),
    Promise.resolve([message]),
    message,
    { messages: [message] },
    "",
  ]) {
    await assert.rejects(producer.publishBatch(messages as never), /^TypeError: messages must be an array/);
  }
  for (const fields of [new Map([["a", "b"]]), new Headers({ a: "b" }), Promise.resolve({}), ["a"], "a"]) {
    await assert.rejects(producer.publish("a", 1, { fields: fields as never }), /^TypeError: fields must be/);
  }
  await assert.rejects(producer.publishBatch([message, { key: "a", data: NaN }]), TypeError);
  assert.deepEqual(await producer.publishBatch([]), []);
  assert.equal(createMessage({ ...message, fields: false as never }).data, 1);
  assert.equal(await orders.isConsumed(), true);
  assert.equal((await producer.publishBatch(new Set([message]).values())).length, 1);
});
