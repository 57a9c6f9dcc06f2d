/// <reference lib="esnext.disposable" preserve="true" />

import {
  BatchPublishError,
  IndeterminateError,
  ProducerClosedError,
  PublishError,
  SidecarError,
  UnavailableError,
} from "./errors.js";
import { ClientLog } from "./log.js";
import { type Content, encode, type Fields, type Key } from "./message.js";
import { checkText, PRODUCER_OPTIONS, type ProducerOptions, Settings } from "./settings.js";
import { Sidecar } from "./sidecar.js";
import { closedBeforeExit } from "./signals.js";
import { currentTraceContext } from "./tracing.js";
import type { Health } from "./types.js";

/** The sidecar holds about this much of a producer's messages, and at least one. The others wait here. */
const WINDOW_BYTES = 16 << 20;
/** The sidecar's memory for a message, in addition to its text. */
const MESSAGE_OVERHEAD = 2_048;

/** The location of a published message. */
export interface Published {
  shard: number;
  streamKey: string;
  id: string;
}

export interface PublishOptions {
  /** Raw fields, beside or instead of `data`. */
  fields?: Fields;
  /** The W3C trace context to store in the message. Default: that of the active OpenTelemetry span. */
  traceparent?: string;
  tracestate?: string;
}

type TraceContext = Omit<PublishOptions, "fields">;
type Encoded = ReturnType<typeof encode>;

/**
 * Publishes each message to the shard for its key, in the order of the calls.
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
    await sidecar.waitUntilReady(id, () => this.#isClosed);
  }

  /**
   * Publishes one message. `data` is stored as JSON.
   *
   * @throws `PublishError`; see its `isRetryable` and `mayBePublished`. The first call can also fail as
   * {@link start} does.
   */
  async publish(key: Key, data: T, options: PublishOptions = {}): Promise<Published> {
    const message = encode({ key, data, fields: options.fields });
    const session = this.#open();
    return session.publish(message, traceContextOf(options, session.log));
  }

  /**
   * Publishes several messages, keeping the order of each key.
   *
   * @throws `BatchPublishError` if some messages failed. A batch is not atomic.
   */
  async publishBatch(messages: Iterable<Content<T>>, options: TraceContext = {}): Promise<Published[]> {
    const encoded = Array.from(messages, encode);
    const session = this.#open();
    const trace = traceContextOf(options, session.log);
    const keepFailure = (error: unknown) => (error instanceof PublishError ? error : Promise.reject(error));
    const results = await Promise.all(encoded.map((one) => session.publish(one, trace).catch(keepFailure)));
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
  readonly #settings: Settings;
  /** Settles when the latest message has been sent. Each one waits for its predecessor. */
  #lastSent: Promise<unknown>;
  #bytesInFlight = 0;
  /** Wakes the one message or `close` that is next in line. */
  #onReply: (() => void) | undefined;
  #closed: Promise<void> | undefined;

  constructor(settings: Settings, log: ClientLog) {
    this.log = log;
    this.sidecar = Sidecar.acquire(log);
    this.id = this.sidecar.nextId();
    this.#settings = settings;
    closedBeforeExit.add(this);
    this.started = this.sidecar
      .request<void>("produce", { id: this.id, settings })
      .catch((error: unknown) => {
        void this.close();
        throw settings.translate(error);
      });
    this.#lastSent = this.started.catch(() => {});
  }

  isBroken(): boolean {
    return this.#closed !== undefined || this.sidecar.error !== undefined;
  }

  async publish(message: Encoded, trace: TraceContext): Promise<Published> {
    const sent = this.#lastSent.then(() => this.#send(message, trace));
    this.#lastSent = sent.catch(() => {});
    const { reply } = await sent;
    return reply;
  }

  close(): Promise<void> {
    return (this.#closed ??= this.#lastSent.then(async () => {
      await this.#waitUntilAtMost(0);
      this.sidecar.send("stop", { client: this.id });
      closedBeforeExit.delete(this);
      await this.sidecar.release(this.log);
    }));
  }

  async #send(message: Encoded, trace: TraceContext): Promise<{ reply: Promise<Published> }> {
    const { sidecar } = this;
    await this.started.catch((error: unknown) => {
      // The end of the sidecar is reported below, as a failure that can be retried.
      if (error !== sidecar.error) throw error;
    });
    await this.#waitUntilAtMost(WINDOW_BYTES);
    if (sidecar.error) throw new UnavailableError(`message not published: ${sidecar.error.message}`);
    const bytes = sizeOf(message);
    this.#bytesInFlight += bytes;
    const request = { id: sidecar.nextId(), client: this.id, message, ...trace };
    const reply = sidecar.request<Published>("publish", request).catch((cause: unknown) => {
      if (!(cause instanceof SidecarError)) throw this.#settings.translate(cause);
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

function sizeOf({ key, keyBase64, fields, binaryFields }: Encoded): number {
  const texts = [key ?? keyBase64 ?? "", ...Object.entries(fields), ...Object.entries(binaryFields)].flat();
  return texts.reduce((total, text) => total + text.length, MESSAGE_OVERHEAD);
}
