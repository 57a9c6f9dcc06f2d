// Continues OpenTelemetry traces from `publish` to the handler, if its API is installed. The spans are those
// of python/rsc/_tracing.py.
//
// Messages carry the W3C trace context, whichever propagator the application has configured, because other
// languages read it. Samplers and span processors are application code. If they throw, the message is handled
// without a span.

import type * as OpenTelemetry from "@opentelemetry/api";

import { describe } from "./causes.js";
import type { ClientLog } from "./log.js";
import type { Message } from "./message.js";

type Api = typeof OpenTelemetry;

/** The span of one handler call. Its methods never throw an error of their own. */
export interface ProcessSpan {
  /** Calls `work` with this span as the active one. */
  activate<Result>(work: () => Result): Result;
  fail(error: unknown): void;
  end(): void;
}

const NO_SPAN: ProcessSpan = { activate: (work) => work(), fail() {}, end() {} };

const api = loadApi();
const { version } = require("../package.json") as { version: string };
let hasWarned = false;

/** All copies of the API share one global state, so this also sees an SDK that was loaded with `import`. */
function loadApi(): Api | undefined {
  try {
    return require("@opentelemetry/api") as Api;
  } catch {
    return undefined;
  }
}

/** Returns the trace context of the active span, if there is one. */
export function currentTraceContext(log: ClientLog): { traceparent?: string; tracestate?: string } {
  const read = (api: Api) => {
    const span = activeSpanContext(api);
    if (!span) return undefined;
    const flags = (span.traceFlags & 0xff).toString(16).padStart(2, "0");
    return {
      traceparent: `00-${span.traceId}-${span.spanId}-${flags}`,
      tracestate: span.traceState?.serialize() || undefined,
    };
  };
  return attempt(log, read) ?? {};
}

/** Starts the span for a call of the consumer that `log` belongs to. An array is a batch, of any length. */
export function startProcessSpan(log: ClientLog, handled: Message | Message[]): ProcessSpan {
  const start = (api: Api): ProcessSpan => {
    const span = startSpan(api, log, handled);
    const context = api.trace.setSpan(api.context.active(), span);
    return {
      activate: (work) => api.context.with(context, work),
      fail: (error) => attempt(log, () => recordFailure(api, span, error)),
      end: () => attempt(log, () => span.end()),
    };
  };
  return attempt(log, start) ?? NO_SPAN;
}

/** Follows OpenTelemetry's semantic conventions for the messaging operation `process`. */
function startSpan(api: Api, { stream, group }: ClientLog, handled: Message | Message[]): OpenTelemetry.Span {
  const isBatch = Array.isArray(handled);
  const attributes = {
    "messaging.system": "redis",
    "messaging.operation.name": "process",
    "messaging.operation.type": "process",
    "messaging.destination.name": stream,
    "messaging.consumer.group.name": group,
    ...(isBatch ? { "messaging.batch.message_count": handled.length } : attributesOf(handled)),
  };
  const links: OpenTelemetry.Link[] = (isBatch ? handled : [handled]).flatMap((message) => {
    const publisher = publisherOf(api, message);
    return publisher ? [{ context: publisher, attributes: attributesOf(message) }] : [];
  });
  // A span has only one parent, so a batch starts a trace of its own.
  const parent = isBatch ? undefined : links[0]?.context;
  // The span around `run` is not the parent, or one trace would get all messages.
  const surrounding = activeSpanContext(api);
  if (surrounding) links.push({ context: surrounding });
  const active = api.context.active();
  const context = parent ? api.trace.setSpanContext(active, parent) : api.trace.deleteSpan(active);
  const options = { kind: api.SpanKind.CONSUMER, attributes, links };
  // An application can set its provider after the consumer has started.
  return api.trace.getTracer("rsc", version).startSpan(`process ${stream}`, options, context);
}

function attributesOf({ id, shard }: Message): OpenTelemetry.Attributes {
  return { "messaging.message.id": id, "messaging.destination.partition.id": String(shard) };
}

/** Returns the span that published the message. The child has dropped an invalid trace context. */
function publisherOf(api: Api, { traceparent, tracestate }: Message): OpenTelemetry.SpanContext | undefined {
  if (traceparent === null) return undefined;
  const [, traceId, spanId, flags] = traceparent.split("-") as [string, string, string, string];
  const traceState = tracestate === null ? undefined : api.createTraceState(tracestate);
  return { traceId, spanId, traceFlags: Number.parseInt(flags, 16), traceState, isRemote: true };
}

function activeSpanContext(api: Api): OpenTelemetry.SpanContext | undefined {
  const span = api.trace.getSpanContext(api.context.active());
  return span && api.isSpanContextValid(span) ? span : undefined;
}

function recordFailure(api: Api, span: OpenTelemetry.Span, error: unknown): void {
  const thrown = Object(error) as Error;
  span.setStatus({ code: api.SpanStatusCode.ERROR });
  span.setAttribute("error.type", thrown.constructor?.name || "_OTHER");
  span.recordException(typeof thrown.message === "string" ? thrown : describe(error));
}

/** Runs `work` if the API is installed. Only its first failure is a warning, because every message may fail. */
function attempt<Result>(log: ClientLog, work: (api: Api) => Result): Result | undefined {
  try {
    return api && work(api);
  } catch (err) {
    const fields = { error: describe(err), err };
    log.write({ level: hasWarned ? "debug" : "warn", message: "tracing failed", fields });
    hasWarned = true;
    return undefined;
  }
}
