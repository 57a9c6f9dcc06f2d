/// <reference lib="esnext.disposable" preserve="true" />

import {
  BatchPublishError,
  IndeterminateError,
  InvalidMessageError,
  ProducerClosedError,
  PublishError,
  SidecarError,
  UnavailableError,
} from "./errors.js";
import { PublishCall, type PublishReply, type TraceContext } from "./frames.js";
import { ClientLog } from "./log.js";
import { type Bytes, type Content, encode, type Fields, type Key, type Outgoing } from "./message.js";
import { checkOptions, checkText, PRODUCER_OPTIONS, type ProducerOptions, Settings } from "./settings.js";
import { Sidecar, toError } from "./sidecar.js";
import { closedBeforeExit } from "./signals.js";
import { currentTraceContext } from "./tracing.js";
import type { Health } from "./types.js";

/** The sidecar holds about this much of a producer's messages, and at least one call. Others wait here. */
const WINDOW_BYTES = 16 << 20;
/** The sidecar's memory for a message, in addition to its content. */
const MESSAGE_OVERHEAD = 2_048;
/** Limits the sidecar's memory for one call, and the length of its reply. */
const MAX_CALL_BYTES = 1 << 30;
const CALL_TOO_LARGE = "nothing was published: one call takes 1 GiB or 500,000 messages at most";

/** The location of a published message. */
export interface Published {
  shard: number;
  streamKey: string;
  /** The `id` that its handler sees, such as `1796000000000-0@3`. */
  id: string;
  /** The ID that Redis uses, such as `1796000000000-0`. It is unique only within the shard. */
  entryId: string;
}

export interface PublishOptions {
  /** Raw fields, beside or instead of `data`. */
  fields?: Fields;
  /** The W3C trace context to store in the message. Default: that of the active OpenTelemetry span. */
  traceparent?: string;
  tracestate?: string;
}

type Result = Published | PublishError;

/**
 * Publishes each message to the shard for its key, in the order of the calls.
 * A failed call does not stop later ones, so retry it before you publish the key's next message.
 *
 * It connects when it is first used. It keeps the process alive only while a publish is pending.
 */
export class Producer<T = unknown> implements AsyncDisposable {
  readonly stream: string;
  readonly #options: ProducerOptions;
  #session: Session | undefined;
  #isClosed = false;

  /** Does not connect. The first call checks the arguments, and reads the environment. */
  constructor(stream: string, options: ProducerOptions = {}) {
    this.stream = stream;
    this.#options = { ...options };
  }

  /**
   * Connects, and waits until the stream is found. Call it to notice a wrong setting before any publish.
   *
   * @throws `ConfigError` for an invalid option, `RejectedError` if the coordinator rejects the producer,
   * and `StartError` if it is not ready after 10 s.
   */
  async start(): Promise<void> {
    const { started, sidecar, id } = this.#open();
    await started;
    await sidecar.request("ready", { id: sidecar.nextId(), client: id }).catch((error: unknown) => {
      // `close` may have ended the child before its reply.
      if (!this.#isClosed) throw error;
    });
  }

  /**
   * Publishes one message. `data` is stored as JSON.
   *
   * @throws `PublishError`; see its `isRetryable` and `mayBePublished`. The first call can also fail as
   * {@link start} does. `TypeError` if JSON would change a part of `data`; see {@link Content.data}.
   */
  async publish(key: Key, data: T, options: PublishOptions = {}): Promise<Published> {
    checkOptions(options, ["fields", "traceparent", "tracestate"]);
    const call = toCall([{ key, data, fields: options.fields }]);
    const session = this.#open();
    const [result] = await session.publish(call, traceContextOf(options, session.log));
    if (result instanceof PublishError) throw result;
    return result!;
  }

  /**
   * Publishes several messages, keeping the order of each key. All must be sent within `publishTimeout`.
   *
   * @throws `BatchPublishError` if some messages failed. A batch is not atomic: a failed message stops the
   * later ones with its key, and other keys go on. After a `TypeError`, nothing was published.
   */
  async publishBatch(messages: Iterable<Content<T>>, options: TraceContext = {}): Promise<Published[]> {
    checkOptions(options, ["traceparent", "tracestate"]);
    // `Array.from` takes any other object for an empty list.
    if (typeof messages !== "object" || typeof messages?.[Symbol.iterator] !== "function") {
      throw new TypeError(
        "messages must be an array or another synchronous iterable, such as [{ key, data }]",
      );
    }
    const call = toCall(messages);
    const session = this.#open();
    const results = await session.publish(call, traceContextOf(options, session.log));
    if (results.some((result) => result instanceof PublishError)) throw new BatchPublishError(results);
    return results as Published[];
  }

  /** Rejects new messages, and waits for the pending ones. */
  async close(): Promise<void> {
    this.#isClosed = true;
    await this.#session?.close();
    this.#session = undefined;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Connects if necessary, so that a probe need not wait for a publish. */
  async health(): Promise<Health> {
    try {
      const { started, sidecar, id } = this.#open();
      await started;
      return await sidecar.health(id);
    } catch (error) {
      return { isReady: false, notReadyReason: String(error) };
    }
  }

  /** Returns the metrics of all clients in this process for Prometheus. */
  async metrics(): Promise<string> {
    return this.#open().sidecar.metrics();
  }

  /** Returns the session, and replaces one that has failed to start or has lost its sidecar. */
  #open(): Session {
    if (this.#isClosed) throw new ProducerClosedError("the producer is closed");
    if (!this.#session || this.#session.isBroken()) {
      void this.#session?.close();
      const settings = new Settings(this.stream, this.#options, PRODUCER_OPTIONS);
      this.#session = new Session(settings, new ClientLog(this.#options.logger, this.stream));
    }
    return this.#session;
  }
}

function traceContextOf({ traceparent, tracestate }: TraceContext, log: ClientLog): TraceContext {
  if (tracestate !== undefined) checkText("tracestate", tracestate);
  if (traceparent === undefined) return currentTraceContext(log);
  return { traceparent: checkText("traceparent", traceparent), tracestate };
}

/** A producer in the sidecar. */
class Session {
  readonly log: ClientLog;
  readonly sidecar: Sidecar;
  readonly id: number;
  readonly started: Promise<void>;
  /** Settles when the latest call has been sent. Each one waits for its predecessor. */
  #lastSent: Promise<unknown>;
  #bytesInFlight = 0;
  /** From the latest reply. The sidecar stops a call's messages whose key has failed since its count. */
  #failureCount = 0;
  /** Wakes the one call or `close` that is next in line. */
  #onReply: (() => void) | undefined;
  #closed: Promise<void> | undefined;

  constructor(settings: Settings, log: ClientLog) {
    this.log = log;
    this.sidecar = Sidecar.acquire(log);
    this.id = this.sidecar.nextId();
    closedBeforeExit.add(this);
    this.started = this.sidecar
      .request<void>("produce", { id: this.id, settings })
      .catch((error: unknown) => {
        void this.close();
        throw error;
      });
    this.#lastSent = this.started.catch(() => {});
  }

  isBroken(): boolean {
    return this.#closed !== undefined || this.sidecar.error !== undefined;
  }

  /** Makes one call to the sidecar, and returns the result of each message. */
  async publish(call: PublishCall, trace: TraceContext): Promise<Result[]> {
    const seen = this.#failureCount;
    const sent = this.#lastSent.then(() => this.#send(call, seen, trace));
    this.#lastSent = sent.catch(() => {});
    try {
      const { reply } = await sent;
      const { failureCount, results } = await reply;
      this.#failureCount = Math.max(this.#failureCount, failureCount);
      return results.map((result) => ("class" in result ? (toError(result) as PublishError) : result));
    } catch (error) {
      if (error instanceof PublishError) return Array.from({ length: call.count }, () => error);
      throw error;
    }
  }

  close(): Promise<void> {
    return (this.#closed ??= this.#lastSent.then(async () => {
      await this.#waitUntilAtMost(0);
      this.sidecar.send("stop", { client: this.id });
      closedBeforeExit.delete(this);
      await this.sidecar.release(this.log);
    }));
  }

  async #send(
    call: PublishCall,
    seen: number,
    trace: TraceContext,
  ): Promise<{ reply: Promise<PublishReply> }> {
    const { sidecar } = this;
    await this.started.catch((error: unknown) => {
      // The end of the sidecar is reported below, as a failure that can be retried.
      if (error !== sidecar.error) throw error;
    });
    await this.#waitUntilAtMost(WINDOW_BYTES);
    if (sidecar.error) throw new UnavailableError(`message not published: ${sidecar.error.message}`);
    const id = sidecar.nextId();
    const frame = call.toFrame(id, this.id, seen, trace);
    const bytes = frame.reduce((total, part) => total + part.length, call.count * MESSAGE_OVERHEAD);
    if (bytes > MAX_CALL_BYTES) throw new InvalidMessageError(CALL_TOO_LARGE);
    this.#bytesInFlight += bytes;
    const reply = sidecar.requestWithFrame<PublishReply>(id, frame).catch((cause: unknown) => {
      if (!(cause instanceof SidecarError)) throw cause;
      throw new IndeterminateError(`message may have been published: ${cause.message}`, { cause });
    });
    const free = () => {
      this.#bytesInFlight -= bytes;
      this.#onReply?.();
    };
    reply.then(free, free);
    return { reply };
  }

  async #waitUntilAtMost(bytes: number): Promise<void> {
    while (this.#bytesInFlight > bytes) await new Promise<void>((resolve) => (this.#onReply = resolve));
  }
}

/** Encodes all messages before any is sent, so that one that cannot be encoded stops the whole call. */
function toCall(messages: Iterable<Content>): PublishCall {
  const call = new PublishCall();
  for (const content of messages) call.add(toOutgoing(content));
  return call;
}

function toOutgoing(content: Content): Outgoing {
  checkOptions(content, ["key", "data", "fields"], "message.");
  const message = encode(content);
  checkUnicode(message.key);
  for (const field of message.fields) field.forEach(checkUnicode);
  return message;
}

/** Replacing half of a surrogate pair would make different keys equal. */
function checkUnicode(bytes: Bytes): void {
  if (typeof bytes !== "string" || bytes.isWellFormed()) return;
  throw new InvalidMessageError("nothing was published: a key or field is not valid Unicode");
}
