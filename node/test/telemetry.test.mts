// The `logger` option, and OpenTelemetry.

import assert from "node:assert/strict";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { test } from "node:test";

import { SpanKind, SpanStatusCode, trace } from "@opentelemetry/api";
import { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-node";
import { pino } from "pino";
import * as rsc from "redis-stream-coordinator";
import { Deployment } from "redis-stream-coordinator/testing";

const exporter = new InMemorySpanExporter();
new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register();
const tracer = trace.getTracer("test");

function createPino() {
  const lines: Record<string, any>[] = [];
  const mixin = () => ({ spanId: trace.getActiveSpan()?.spanContext().spanId });
  return { lines, logger: pino({ mixin }, { write: (line) => lines.push(JSON.parse(line)) }) };
}

function inSpan<Result>(name: string, work: () => Promise<Result>) {
  return tracer.startActiveSpan(name, (span) => work().then(() => span.spanContext()));
}

test("pino gets its own client's lines, with fields and the handler's error and span", async (context) => {
  const text = context.mock.method(console, "error", () => {});
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("orders", "billing");
  const other = createPino();
  await (await deployment.createStream("invoices")).producer({ logger: other.logger }).start();
  const { entryId, streamKey } = await orders.publish("customer-7", 1);
  const { lines, logger } = createPino();
  let spanId: string | undefined;
  const handler = () => {
    spanId = trace.getActiveSpan()?.spanContext().spanId;
    throw Object.assign(new rsc.Permanent("x".repeat(2_000)), { code: "E_LONG" });
  };
  await orders.consume(handler, { logger, timeout: "60s" });

  const [failure, ...others] = lines.filter((line) => line.err);
  assert.deepEqual(
    [failure?.level, failure?.group, failure?.shard, failure?.id, failure?.key, failure?.err.code, others],
    [50, "billing", streamKey, entryId, "customer-7", "E_LONG", []],
  );
  assert.ok(spanId && failure?.spanId === spanId);
  assert.ok(lines.some((line) => line.level === 30));
  assert.ok(!other.lines.some((line) => line.stream === "orders"));
  assert.equal(text.mock.callCount(), 0);
});

test("each kind of logger gets its arguments, and one that fails loses no line", async (context) => {
  const text = context.mock.method(console, "error", () => {});
  context.mock.method(console, "info", () => {});
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("orders");
  const error = new rsc.Permanent("no account");
  const fail = async (logger: rsc.Logger) => {
    text.mock.resetCalls();
    await orders.publish("a", 1);
    await orders.consume(() => Promise.reject(error), { logger, timeout: "60s" });
    return text.mock.calls.at(-1)!.arguments;
  };

  const [message, fields, thrown] = await fail(console);
  assert.deepEqual([message, fields.key], ["rsc: handler failed; message will be dead-lettered", "a"]);
  assert.equal(thrown, error);
  const likeWinston = { log() {}, warn() {}, error: text };
  assert.equal((await fail(likeWinston))[1].err, error);
  for (const broken of [() => assert.fail("broken"), () => Promise.reject(new Error("broken"))]) {
    const [line] = await fail({ warn: broken, error: broken });
    assert.match(line, /ERROR rsc: handler failed.*\nPermanent: no account/);
  }
  await assert.rejects(fail({} as rsc.Logger), /logger must have the methods/);
});

test("the log and the stored error list the errors within an error", async () => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("orders");
  const refused = new AggregateError([
    new Error("refused ::1"),
    new Error("refused", { cause: "127.0.0.1" }),
  ]);
  const cyclic = new AggregateError([], "all failed");
  cyclic.errors.push(cyclic);
  const cases: [Error, string][] = [
    [
      new TypeError("fetch failed", { cause: refused }),
      "TypeError: fetch failed: AggregateError [Error: refused ::1; Error: refused: 127.0.0.1]",
    ],
    [cyclic, "AggregateError: all failed [AggregateError: all failed]"],
    [new AggregateError(Array(18).fill("x")), `AggregateError [${"x; ".repeat(16)}and 2 more]`],
    [new SuppressedError("in dispose", "in the block"), "SuppressedError [in the block; in dispose]"],
  ];
  for (const index of cases.keys()) await orders.publish("a", index);
  const logged: unknown[] = [];
  const logger = { warn() {}, error: (fields: { error?: unknown }) => void logged.push(fields.error) };
  const stored: unknown[] = [];
  const handler = (message: rsc.Message) => {
    if (message.deliveryCount === 1) throw cases[message.data as number]![0];
    stored.push(message.lastError);
  };
  await orders.consume(handler, { logger, retryDelay: "1ms", timeout: "60s" });

  const expected = cases.map(([, text]) => text);
  assert.deepEqual([...new Set(stored)].filter(Boolean), expected);
  assert.deepEqual(logged, expected);
});

test("the logger gets the output of a child that fails to start", async (context) => {
  const directory = await mkdtemp(`${tmpdir()}/rsc-`);
  const path = process.env.PATH;
  context.after(() => rm(directory, { recursive: true }));
  context.after(() => (process.env.PATH = path));
  await writeFile(`${directory}/rsc`, "#!/bin/sh\necho 'error: no luck' >&2; exit 1", { mode: 0o755 });
  process.env.PATH = directory;
  const { lines, logger } = createPino();
  const group = new rsc.Group("orders", "billing", { coordinator: "http://a", logger });
  await assert.rejects(group.retry("a"), rsc.SidecarError);
  assert.equal(lines[0]?.output, "error: no luck");
});

test("a handler continues the trace of the publish", async () => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("traced", "billing", { shards: 1 });
  const publisher = await inSpan("request", () => orders.publish("a", 1));
  const errors = [new rsc.Declined("1ms"), new RangeError("too far")];
  let id: string | undefined;
  const handler = (message: rsc.Message) => {
    id = message.id;
    if (errors.length > 0) throw errors.shift();
  };
  const runner = await inSpan("run", () =>
    orders.consume(handler, { logger: createPino().logger, timeout: "60s" }),
  );

  const spans = exporter.getFinishedSpans().filter(({ name }) => name === "process traced");
  assert.deepEqual(
    spans.map(({ status, attributes, events }) => [status.code, attributes["error.type"], events.length]),
    [
      [SpanStatusCode.UNSET, undefined, 0],
      [SpanStatusCode.ERROR, "RangeError", 1],
      [SpanStatusCode.UNSET, undefined, 0],
    ],
  );
  const span = spans[2]!;
  assert.deepEqual(
    [span.kind, span.instrumentationScope.name, span.spanContext().traceId, span.parentSpanContext?.spanId],
    [SpanKind.CONSUMER, "rsc", publisher.traceId, publisher.spanId],
  );
  assert.deepEqual(
    span.links.map(({ context }) => context.spanId),
    [publisher.spanId, runner.spanId],
  );
  assert.deepEqual(span.attributes, {
    "messaging.system": "redis",
    "messaging.operation.name": "process",
    "messaging.operation.type": "process",
    "messaging.destination.name": "traced",
    "messaging.consumer.group.name": "billing",
    "messaging.message.id": id,
    "messaging.destination.partition.id": "0",
  });
});

test("a batch starts a trace, with a link to each publish", async () => {
  await using deployment = await Deployment.start();
  const orders = await deployment.createStream("batched", "billing", { shards: 1 });
  const messages = Array.from({ length: 20 }, (_, key) => ({ key, data: 1 }));
  const publisher = await inSpan("request", () => orders.producer().publishBatch(messages));
  await orders.consumeBatches(() => {}, { timeout: "60s" });

  const spans = exporter.getFinishedSpans().filter(({ name }) => name === "process batched");
  for (const span of spans) {
    assert.equal(span.parentSpanContext, undefined);
    assert.equal(span.attributes["messaging.batch.message_count"], span.links.length);
  }
  const linked = spans.flatMap(({ links }) => links.map(({ context }) => context.spanId));
  assert.deepEqual(linked, Array(20).fill(publisher.spanId));
});
