/// <reference lib="esnext.disposable" preserve="true" />

import { AsyncResource } from "node:async_hooks";
import { inspect } from "node:util";

import { ClosedError, Declined, Permanent } from "./errors.js";
import { decode, type Message } from "./message.js";
import { beginCall } from "./running.js";
import { checkText, CONSUMER_OPTIONS, type ConsumerOptions, Settings } from "./settings.js";
import { type Outcome, type Receiver, Sidecar } from "./sidecar.js";
import { stopOnSignals } from "./signals.js";
import type { Health } from "./types.js";

/** An error's causes are followed this far, in case they have a cycle. */
const MAX_CAUSES = 16;
const MAX_ERROR_LENGTH = 4_096;
const MAX_LOGGED_KEY_LENGTH = 128;
/** How often a key looks whether a handler of a former sidecar has returned. */
const ORPHAN_CHECK_MS = 500;
/** An outage fails every key, and must not flood the log. */
const TRACES_PER_MINUTE = 20;

/** Returning acknowledges the message. Throwing is a failure; see also `Permanent` and `Declined`. */
export type Handler<T = unknown> = (message: Message<T>) => unknown;

export interface RunOptions {
  /** Whether SIGINT and SIGTERM stop the consumer, and a second one exits the process. Default: `true`. */
  handleSignals?: boolean;
}

/** The result of stopping a consumer. */
export interface StopReport {
  /** Shards whose running handlers finished. */
  drained: number[];
  /** Shards that were lost or whose drain timed out. Their running messages stay pending. */
  abandoned: number[];
  /** Whether the member has not left: no coordinator answered, or a handler is still running. */
  unconfirmed: boolean;
}

/** A member of a consumer group. Different keys run concurrently, and each key in order. */
export class Consumer<T = unknown> implements AsyncDisposable {
  readonly stream: string;
  readonly group: string;
  readonly #options: ConsumerOptions;
  #client: { sidecar: Sidecar; id: number } | undefined;
  #running: Promise<StopReport> | undefined;
  #isStopping = false;
  #tracedAt: number[] = [];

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
   * @throws `ConfigError` for an invalid option, `StartError` if the consumer has not joined after 10 s,
   * `RejectedError` if the coordinator rejects it, and `SidecarError` if the child process dies.
   */
  async run(handler: Handler<T>, { handleSignals = true }: RunOptions = {}): Promise<StopReport> {
    if (typeof handler !== "function") throw new TypeError("handler must be a function");
    if (this.#running) throw new ClosedError("a consumer can run only once");
    const restoreSignals = handleSignals ? stopOnSignals(() => this.stop()) : undefined;
    // Otherwise the handler would get the `AsyncLocalStorage` of the first client in the process.
    this.#running = this.#consume(AsyncResource.bind(handler)).finally(restoreSignals);
    return this.#running;
  }

  /** Starts a graceful shutdown, which ends {@link run}. A handler may call it. */
  stop(): void {
    this.#isStopping = true;
    this.#client?.sidecar.send("stop", { client: this.#client.id });
  }

  /** Stops the consumer, and waits until it has finished its handlers and released its shards. */
  async close(): Promise<void> {
    this.stop();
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

  async #consume(handler: Handler<T>): Promise<StopReport> {
    const settings = new Settings(this.stream, this.#options, CONSUMER_OPTIONS);
    const group = checkText("group", this.group);
    const noShards = { drained: [], abandoned: [], unconfirmed: false };
    if (this.#isStopping) return noShards;
    const sidecar = Sidecar.acquire();
    const id = sidecar.nextId();
    this.#client = { sidecar, id };
    const receiver: Receiver = (delivery, signal) => this.#handle(sidecar, handler, decode(delivery, signal));
    const stopped = sidecar.request<StopReport | null>("consume", { id, group, settings }, receiver);
    try {
      await Promise.race([stopped, sidecar.waitUntilReady(id, () => this.#isStopping)]);
      return (await stopped) ?? noShards;
    } catch (error) {
      this.stop();
      await stopped.catch(() => {});
      throw settings.translate(error);
    } finally {
      this.#client = undefined;
      await sidecar.release();
    }
  }

  async #handle(sidecar: Sidecar, handler: Handler<T>, message: Message<T>): Promise<Outcome> {
    const { shard, signal } = message;
    const isOrderedByShard = this.#options.order === "shard" || message.keyBytes === null;
    const key = isOrderedByShard ? null : message.key;
    const endCall = beginCall(sidecar, { stream: this.stream, group: this.group, shard, key });
    if (!endCall) return { declined: ORPHAN_CHECK_MS };
    try {
      await handler(message);
      return "done";
    } catch (error) {
      const outcome = outcomeOf(error);
      const isFirstFailure = !("declined" in outcome) && !signal.aborted && message.lastError === null;
      if (isFirstFailure) this.#logStackTrace(message, error);
      return outcome;
    } finally {
      endCall();
    }
  }

  /** The sidecar logs the failure too, but has no stack trace. */
  #logStackTrace({ key, shard, id }: Message<T>, error: unknown): void {
    const now = performance.now();
    this.#tracedAt = this.#tracedAt.filter((time) => now - time < 60_000);
    if (this.#tracedAt.length >= TRACES_PER_MINUTE) return;
    this.#tracedAt.push(now);
    const shownKey = JSON.stringify(key.slice(0, MAX_LOGGED_KEY_LENGTH));
    const fields = `stream=${this.stream} group=${this.group} shard=${shard} id=${id} key=${shownKey}`;
    // An error's other properties can hold a request with its credentials.
    const stacks = causesOf(error).map((link) => (Object(link) as Partial<Error>).stack ?? describe(link));
    console.error("rsc: handler failed:", `${fields}\n${stacks.join("\nCaused by: ")}`);
  }
}

/** Returns the error, followed by its causes. */
function causesOf(error: unknown): unknown[] {
  const chain = [error];
  while (chain.length < MAX_CAUSES) {
    const cause = (chain.at(-1) as { cause?: unknown } | null | undefined)?.cause;
    if (cause === undefined) break;
    chain.push(cause);
  }
  return chain;
}

function outcomeOf(error: unknown): Exclude<Outcome, "done"> {
  const chain = causesOf(error);
  const text = chain.map(describe).join(": ").slice(0, MAX_ERROR_LENGTH).toWellFormed();
  if (chain.some((link) => link instanceof Permanent)) return { permanent: text };
  const declined = chain.find((link) => link instanceof Declined);
  return declined ? { declined: declined.delayMs } : { failed: text };
}

function describe(error: unknown): string {
  // `instanceof` would miss the errors of another realm, such as those of Node's modules under Jest.
  const { name, message } = Object(error) as Partial<Error>;
  if (typeof name === "string" && typeof message === "string") return message ? `${name}: ${message}` : name;
  return typeof error === "string" ? error : inspect(error, { breakLength: Infinity });
}
