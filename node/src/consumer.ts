/// <reference lib="esnext.disposable" preserve="true" />

import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";
import { setImmediate as nextTurn } from "node:timers/promises";

import { causesOf, describeChain } from "./causes.js";
import { ClosedError, ConfigError, Declined, Permanent } from "./errors.js";
import { ClientLog } from "./log.js";
import { decode, type Message } from "./message.js";
import { beginCall, type Scope } from "./running.js";
import { checkOptions, checkText, CONSUMER_OPTIONS, type ConsumerOptions, Settings } from "./settings.js";
import { type Outcome, type Receiver, Sidecar } from "./sidecar.js";
import { stopOnSignals } from "./signals.js";
import { startProcessSpan } from "./tracing.js";
import type { Health } from "./types.js";
import { checkHandler, checkResult, type Finishing, type Suspect } from "./unfinished.js";

export const DEFAULT_MAX_MESSAGES = 100;
const MAX_ERROR_LENGTH = 4_096;
/** How often a key looks whether a handler of a former sidecar has returned. */
const ORPHAN_CHECK_MS = 500;

/** The call of a handler that the running code belongs to. Work that it has started can outlive it. */
const currentCall = new AsyncLocalStorage<{ consumer: object; hasEnded: boolean }>();

/**
 * Returning acknowledges the message. Throwing is a failure; see also `Permanent` and `Declined`.
 *
 * A returned promise is awaited. A result that is unfinished work is a failure; see {@link Consumer.run}.
 */
export type Handler<T = unknown> = (message: Message<T>) => unknown;

/** Returning acknowledges all the messages, and throwing fails the batch. */
export type BatchHandler<T = unknown> = (messages: Message<T>[]) => unknown;

export interface RunOptions {
  /**
   * Whether SIGINT and SIGTERM stop the consumer, and a second one exits the process. Default: `true`.
   *
   * Unless the application listens to the signal too, the process ends at most 5 s after the drain.
   */
  handleSignals?: boolean;
}

export interface BatchOptions extends RunOptions {
  /** The most messages in one call (100). */
  maxMessages?: number;
  /**
   * Whether each call gets the waiting messages of only one key, as far as `maxMessages` and the memory limits
   * allow. `concurrency` is then 16 by default. It cannot be combined with shard order. Default: `false`.
   */
  perKey?: boolean;
}

/** The batches that a handler takes. */
interface Batches {
  maxMessages: number;
  perKey: boolean;
}

/** The result of stopping a consumer. */
export interface StopReport {
  /** Shards whose running handlers finished. */
  drained: number[];
  /** Shards that were lost or whose drain timed out. Their running messages stay pending. */
  abandoned: number[];
  /** Whether the consumer has not left: no coordinator answered, or a handler is still running. */
  unconfirmed: boolean;
}

/** A consumer in a group. Different keys run concurrently, and each key in order. */
export class Consumer<T = unknown> implements AsyncDisposable {
  readonly stream: string;
  readonly group: string;
  readonly #options: ConsumerOptions;
  #client: { sidecar: Sidecar; id: number } | undefined;
  #running: Promise<StopReport> | undefined;
  #isStopping = false;

  /** Does not connect. {@link run} checks the arguments, and reads the environment. */
  constructor(stream: string, group: string, options: ConsumerOptions = {}) {
    this.stream = stream;
    this.group = group;
    this.#options = { ...options };
  }

  /**
   * Joins the group, and calls `handler` for each message until SIGINT, SIGTERM or {@link stop}.
   *
   * Once the consumer has joined, it outlasts outages of Redis and of the coordinators.
   *
   * A message fails as if the handler had thrown if the result is unfinished work: an Observable, a generator or
   * another iterator, an async function or an array of them, or an array, `Set` or `Map` that holds an
   * Observable, an iterator or a promise.
   *
   * @throws `ConfigError` for an invalid option, `StartError` if the consumer is not ready after 10 s,
   * `RejectedError` if the coordinator rejects it, and `SidecarError` if the child process dies.
   */
  async run<Result extends Suspect>(
    handler: Finishing<Message<T>, Result>,
    options: RunOptions = {},
  ): Promise<StopReport> {
    checkOptions(options, ["handleSignals"]);
    const { handleSignals = true } = options;
    return this.#run(handler, (messages) => messages[0]!, handleSignals);
  }

  /**
   * Like {@link run}, but passes up to `maxMessages` available messages to each call. It does not wait for a
   * batch to fill. One call runs at a time, unless `concurrency` or `perKey` is set.
   *
   * Messages with the same key are in order, and all share one `signal`. If a batch fails, it is halved until
   * the faulty messages are alone, and only those are retried after a delay or dead-lettered.
   */
  async runBatches<Result extends Suspect>(
    handler: Finishing<Message<T>[], Result>,
    options: BatchOptions = {},
  ): Promise<StopReport> {
    checkOptions(options, ["maxMessages", "perKey", "handleSignals"]);
    const { maxMessages = DEFAULT_MAX_MESSAGES, perKey = false, handleSignals = true } = options;
    if (typeof maxMessages !== "number") throw new TypeError("maxMessages must be a number");
    if (!Number.isSafeInteger(maxMessages) || maxMessages < 1) {
      throw new ConfigError("maxMessages must be a positive integer");
    }
    if (typeof perKey !== "boolean") throw new TypeError("perKey must be a boolean");
    if (perKey && this.#options.order === "shard") {
      throw new ConfigError('perKey cannot be combined with order: "shard"');
    }
    return this.#run(handler, (messages) => messages, handleSignals, { maxMessages, perKey });
  }

  /** Starts a graceful shutdown, which ends {@link run}. A handler may call it. */
  stop(): void {
    this.#isStopping = true;
    this.#client?.sidecar.send("stop", { client: this.#client.id });
  }

  /**
   * Stops the consumer, and waits until it has finished its handlers and released its shards.
   *
   * While one of its own handlers has called it and is still running, it does not wait. Clean up after `run`.
   */
  async close(): Promise<void> {
    this.stop();
    const call = currentCall.getStore();
    if (call?.consumer === this) {
      // A handler that does not wait for this call has returned by then, so waiting cannot block it.
      await nextTurn();
      if (!call.hasEnded) return;
    }
    // `run` reports the error.
    await this.#running?.catch(() => {});
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async health(): Promise<Health> {
    const notRunning = { isReady: false, notReadyReason: "the consumer is not running" };
    return this.#client?.sidecar.health(this.#client.id) ?? notRunning;
  }

  /** Returns the metrics of all clients in this process for Prometheus, or nothing unless it is running. */
  async metrics(): Promise<string> {
    return this.#client?.sidecar.metrics() ?? "";
  }

  #run<Handled extends Message<T> | Message<T>[]>(
    handler: (handled: Handled) => unknown,
    toArgument: (messages: Message<T>[]) => Handled,
    handleSignals: boolean,
    batches?: Batches,
  ): Promise<StopReport> {
    checkHandler(handler);
    if (this.#running) throw new ClosedError("a consumer can run only once");
    const log = new ClientLog(this.#options.logger, this.stream, this.group);
    const receiver: Receiver = (sidecar, deliveries, call) => {
      const messages = deliveries.map((delivery) => decode<T>(delivery, call));
      // `AsyncLocalStorage.enterWith` changes the current resource, so calls must not share one.
      const resource = new AsyncResource("rsc.handler");
      return resource.runInAsyncScope(() => this.#handle(sidecar, log, handler, toArgument(messages)));
    };
    const afterDrain = handleSignals ? stopOnSignals(() => this.stop(), log) : undefined;
    // Otherwise the handler would get the `AsyncLocalStorage` of the first client in the process.
    this.#running = this.#consume(log, AsyncResource.bind(receiver), batches).finally(afterDrain);
    return this.#running;
  }

  async #consume(log: ClientLog, receiver: Receiver, batches: Batches | undefined): Promise<StopReport> {
    const settings = new Settings(this.stream, this.#options, CONSUMER_OPTIONS);
    const group = checkText("group", this.group);
    const noShards = { drained: [], abandoned: [], unconfirmed: false };
    if (this.#isStopping) return noShards;
    const sidecar = Sidecar.acquire(log);
    const id = sidecar.nextId();
    this.#client = { sidecar, id };
    try {
      const request = { id, group, batches, settings };
      const report = await sidecar.request<StopReport | null>("consume", request, receiver);
      return report ?? noShards;
    } finally {
      this.#client = undefined;
      await sidecar.release(log);
    }
  }

  /**
   * `handled` is the handler's argument: a batch, or one message.
   *
   * It is not `async`, because `AsyncLocalStorage` makes each further promise costly.
   */
  #handle<Handled extends Message<T> | Message<T>[]>(
    sidecar: Sidecar,
    log: ClientLog,
    handler: (handled: Handled) => unknown,
    handled: Handled,
  ): Outcome | Promise<Outcome> {
    const messages: Message<T>[] = Array.isArray(handled) ? [...handled] : [handled];
    const endCall = beginCall(
      sidecar,
      messages.map((message) => this.#scopeOf(message)),
    );
    if (!endCall) return { declined: ORPHAN_CHECK_MS };
    const span = startProcessSpan(log, handled);
    const call = { consumer: this, hasEnded: false };
    return span.activate(async () => {
      try {
        checkResult(await currentCall.run(call, handler, handled));
        return "done";
      } catch (error) {
        const outcome = outcomeOf(error);
        if ("declined" in outcome) return outcome;
        const { signal } = messages[0]!;
        if (!isCancelledOnRequest(signal)) span.fail(error);
        const text = "failed" in outcome ? outcome.failed : outcome.permanent;
        // The outcome of an aborted call does not count, so no line will be about it.
        if (!signal.aborted) log.rememberFailure(messages, text, error);
        return outcome;
      } finally {
        call.hasEnded = true;
        span.end();
        endCall();
      }
    });
  }

  #scopeOf(message: Message<T>): Scope {
    const { shard, key } = message;
    const hasKey = key !== "" || message.keyBytes !== null;
    const isOrderedByShard = this.#options.order === "shard" || !hasKey;
    return { stream: this.stream, group: this.group, shard, key: isOrderedByShard ? null : key };
  }
}

function isCancelledOnRequest({ reason }: AbortSignal): boolean {
  return reason instanceof DOMException && reason.name === "AbortError";
}

function outcomeOf(error: unknown): Exclude<Outcome, "done"> {
  const chain = causesOf(error);
  const text = describeChain(error).slice(0, MAX_ERROR_LENGTH).toWellFormed();
  if (chain.some((link) => link instanceof Permanent)) return { permanent: text };
  const declined = chain.find((link) => link instanceof Declined);
  return declined ? { declined: declined.delayMs } : { failed: text };
}
