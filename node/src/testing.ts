/// <reference lib="esnext.disposable" preserve="true" />

// Test helpers for any test runner: a message for unit tests, and a private Redis and coordinator.

import { type BatchHandler, Consumer, DEFAULT_MAX_MESSAGES } from "./consumer.js";
import { ConfigError, Declined, RejectedError, RscError } from "./errors.js";
import { Group } from "./group.js";
import { ClientLog } from "./log.js";
import { type Content, decode, type Delivery, encode, type Key, type Message } from "./message.js";
import { Producer, type Published, type PublishOptions } from "./producer.js";
import { Repeater } from "./repeats.js";
import { type RunningServers, startServers } from "./servers.js";
import {
  checkDuration,
  checkOptions,
  type ConsumerOptions,
  type GroupOptions,
  type ProducerOptions,
} from "./settings.js";
import { Sidecar } from "./sidecar.js";
import type { Duration } from "./types.js";
import {
  checkHandler,
  checkResult,
  type Finishing,
  type Suspect,
  UnfinishedWorkError,
} from "./unfinished.js";

const PROPERTIES = [
  "signal",
  "entryId",
  "publishedAt",
  "shard",
  "deliveryCount",
  "fencingToken",
  "lastError",
] as const;
type Properties = Pick<Message, (typeof PROPERTIES)[number]>;

/** Makes each default entry ID new, because an idempotent handler would skip a second message with it. */
let nextSequence = 0;

/**
 * Creates the message that a handler would get for this content. It needs no server.
 *
 * Its `id` is made of `entryId` and `shard`, and is unique by default.
 */
export function createMessage<T>(content: Content<T> & Partial<Properties>): Message<T> {
  checkOptions(content, ["key", "data", "fields", ...PROPERTIES]);
  const {
    entryId = `${Date.now()}-${nextSequence++}`,
    shard = 0,
    deliveryCount = 1,
    fencingToken = 1,
    lastError = null,
  } = content;
  if (!/^\d+-\d+$/.test(entryId)) {
    throw new ConfigError(
      `entryId: expected milliseconds-sequence, such as "1796000000000-0", not ${entryId}`,
    );
  }
  const id = `${entryId}@${shard}`;
  const properties = {
    id,
    shard,
    deliveryCount,
    fencingToken,
    lastError,
    traceparent: null,
    tracestate: null,
  };
  const signal = content.signal ?? new AbortController().signal;
  const decoded = decode<T>({ ...encode(content), ...properties }, { signal });
  return Object.defineProperty(decoded, "publishedAt", { value: content.publishedAt ?? decoded.publishedAt });
}

export interface DeploymentOptions {
  /** The coordinator's configuration, as TOML. */
  config?: string;
  /** The Redis program. Default: `redis-server` or `valkey-server` on `PATH`. */
  redisServer?: string;
}

/** The open deployments, of which the environment names the latest, and the variables before the first. */
const deployments: Deployment[] = [];
let ownVariables: NodeJS.ProcessEnv = {};

/**
 * An empty Redis and a coordinator without authentication, on free loopback ports.
 *
 * They end with {@link close}, or once this process has ended for any reason. Until then,
 * `RSC_COORDINATOR` and `RSC_REDIS_URL` name them, and the other `RSC_*` variables except `RSC_TEST_*`
 * are unset. Clients default to these variables, which could otherwise lead them to production.
 */
export class Deployment implements AsyncDisposable {
  /** The options `coordinator` and `redis` of a consumer or producer. */
  readonly urls: { readonly coordinator: string; readonly redis: string };
  readonly #servers: RunningServers;
  readonly #clients: Closeable[] = [];

  /** Starts both servers. Throws `StartError` with the output of one that is missing or has failed. */
  static async start(options: DeploymentOptions = {}): Promise<Deployment> {
    checkOptions(options, ["config", "redisServer"]);
    const { config = "", redisServer } = options;
    return new Deployment(await startServers(config, redisServer));
  }

  private constructor(servers: RunningServers) {
    this.#servers = servers;
    this.urls = servers.urls;
    if (deployments.push(this) === 1) ownVariables = { ...process.env };
    updateEnvironment();
  }

  /** Creates a stream with one group, which by default is named after the stream. */
  async createStream<T = unknown>(
    name: string,
    group = name,
    options: { shards?: number } = {},
  ): Promise<Stream<T>> {
    checkOptions(options, ["shards"]);
    const { shards = 4 } = options;
    const body = { initialShardCount: shards, consumerGroups: [group], requestedBy: "test", reason: "test" };
    const response = await fetch(`${this.urls.coordinator}/coord/v1/streams/${encodeURIComponent(name)}`, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify(body),
    });
    const text = await response.text();
    if (!response.ok) throw new RejectedError(`failed to create ${name}: ${text}`);
    return new Stream<T>(name, group, { urls: this.urls, clients: this.#clients });
  }

  /** Closes the clients that its streams have created, then stops the servers. All data is lost. */
  async close(): Promise<void> {
    if (!deployments.includes(this)) return;
    deployments.splice(deployments.indexOf(this), 1);
    await Promise.all(this.#clients.map((client) => client.close()));
    await this.#servers.stop();
    updateEnvironment();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}

function updateEnvironment(): void {
  const urls = deployments.at(-1)?.urls;
  const variables = urls ? { RSC_COORDINATOR: urls.coordinator, RSC_REDIS_URL: urls.redis } : ownVariables;
  const isSetting = (name: string) => name.startsWith("RSC_") && !name.startsWith("RSC_TEST_");
  for (const name of Object.keys(process.env).filter(isSetting)) delete process.env[name];
  for (const [name, value] of Object.entries(variables)) if (isSetting(name)) process.env[name] = value;
}

export interface ConsumeOptions extends ConsumerOptions {
  /**
   * Whether the handler gets a key's latest messages again after each new one, as after a crash: A, A, B, A,
   * B, C, A, B, C. An idempotent handler has the same effect as without it. If it fails for a repeat, the
   * call throws at once.
   */
  repeat?: boolean;
  /** How long the group may take to consume the stream (10 s). */
  timeout?: Duration;
}

interface Closeable {
  close(): Promise<void>;
}

interface Servers {
  urls: Deployment["urls"];
  clients: Closeable[];
}

/** A stream and its group, from {@link Deployment.createStream}. Its clients close with the deployment. */
class Stream<T = unknown> {
  readonly name: string;
  readonly group: string;
  readonly #servers: Servers;
  readonly #producer: Producer<T>;

  constructor(name: string, group: string, servers: Servers) {
    this.name = name;
    this.group = group;
    this.#servers = servers;
    this.#producer = this.producer();
  }

  producer(options: ProducerOptions = {}): Producer<T> {
    const producer = new Producer<T>(this.name, { ...this.#servers.urls, ...options });
    this.#servers.clients.push(producer);
    return producer;
  }

  /** Returns a new consumer. Its first retry follows after only 10 ms, and its drain ends after 2 s. */
  consumer(options: ConsumerOptions = {}): Consumer<T> {
    const defaults = { ...this.#servers.urls, retryDelay: "10ms", drainTimeout: "2s" };
    const consumer = new Consumer<T>(this.name, this.group, { ...defaults, ...options });
    this.#servers.clients.push(consumer);
    return consumer;
  }

  /** Returns a new `Group`, to ask about the group's keys and to act on them. */
  groupClient(options: GroupOptions = {}): Group<T> {
    const group = new Group<T>(this.name, this.group, { ...this.#servers.urls, ...options });
    this.#servers.clients.push(group);
    return group;
  }

  publish(key: Key, data: T, options?: PublishOptions): Promise<Published> {
    return this.#producer.publish(key, data, options);
  }

  /**
   * Runs a new consumer until {@link isConsumed}. At the `timeout` (10 s), it names the waiting keys.
   *
   * It throws a `TypeError` at once if the handler returns unfinished work.
   */
  async consume<Result extends Suspect>(
    handler: Finishing<Message<T>, Result>,
    options: ConsumeOptions = {},
  ): Promise<void> {
    checkHandler(handler);
    const handleList = ([message]: Message<T>[]) => handler(message!);
    return this.#consume(handleList, 1, options, (consumer, handle) => {
      return consumer.run((message) => handle([message]), { handleSignals: false });
    });
  }

  /** Like {@link consume}, for a handler of `runBatches`. */
  async consumeBatches<Result extends Suspect>(
    handler: Finishing<Message<T>[], Result>,
    options: ConsumeOptions & { maxMessages?: number; perKey?: boolean } = {},
  ): Promise<void> {
    checkHandler(handler);
    const { maxMessages = DEFAULT_MAX_MESSAGES, perKey = false, ...others } = options;
    return this.#consume(handler, maxMessages, others, (consumer, handle) => {
      return consumer.runBatches(handle, { maxMessages, perKey, handleSignals: false });
    });
  }

  /** Returns whether the group has acknowledged or dead-lettered every message. */
  async isConsumed(): Promise<boolean> {
    return (await this.#wait(0)) === null;
  }

  /**
   * Waits until {@link isConsumed}, for a consumer that the application runs. At the `timeout`, it throws an
   * error that names the waiting keys and their last errors.
   */
  async waitUntilConsumed(timeout: Duration = "10s"): Promise<void> {
    const timeoutText = await this.#wait(checkDuration("timeout", timeout));
    if (timeoutText !== null) throw new RscError(timeoutText);
  }

  /** Returns the group's dead letters, oldest first, with their `deliveryCount` and `lastError`. */
  async deadLetters(): Promise<Message<T>[]> {
    const deliveries = await this.#inspect<Delivery[]>("deadLetters");
    return deliveries.map((delivery) => decode<T>(delivery, new AbortController()));
  }

  /** Resolves to `null` once the stream is consumed, or else to the text of the timeout. */
  #wait(milliseconds: number): Promise<string | null> {
    return this.#inspect({ waitUntilConsumed: Math.ceil(Math.min(milliseconds, Number.MAX_SAFE_INTEGER)) });
  }

  async #inspect<Answer>(question: unknown): Promise<Answer> {
    const log = new ClientLog(undefined, this.name);
    const sidecar = Sidecar.acquire(log);
    const { name: stream, group } = this;
    const request = { id: sidecar.nextId(), redis: this.#servers.urls.redis, stream, group, question };
    return sidecar.request<Answer>("inspect", request).finally(() => sidecar.release(log));
  }

  /** `run` starts the consumer with a handler that wraps `handler`. */
  async #consume(
    handler: BatchHandler<T>,
    maxMessages: number,
    { repeat = false, timeout = "10s", ...consumerOptions }: ConsumeOptions,
    run: (consumer: Consumer<T>, handler: BatchHandler<T>) => Promise<unknown>,
  ): Promise<void> {
    if (typeof repeat !== "boolean") throw new TypeError("repeat must be a boolean");
    const milliseconds = checkDuration("timeout", timeout);
    const consumer = this.consumer(consumerOptions);
    const repeater = new Repeater<T>();
    let failure: unknown;
    let refusal: UnfinishedWorkError | undefined;
    const checked: BatchHandler<T> = async (messages) => checkResult(await handler(messages));
    const handle: BatchHandler<T> = async (messages) => {
      try {
        // The handler may change its list.
        await checked([...messages]);
        if (repeat) await repeater.repeat(messages, maxMessages, checked);
      } catch (error) {
        if (!(error instanceof Declined)) failure = error;
        if (error instanceof UnfinishedWorkError) refusal ??= error;
        throw error;
      } finally {
        if (refusal || repeater.error) consumer.stop();
      }
    };
    const stopped = run(consumer, handle).then(() => `the consumer of stream ${this.name} has stopped early`);
    const timeoutText = await Promise.race([this.#wait(milliseconds), stopped]).finally(() =>
      consumer.close(),
    );
    await stopped;
    if (refusal) throw refusal;
    if (repeater.error) throw repeater.error;
    if (timeoutText === null) return;
    if (failure === undefined) throw new RscError(timeoutText);
    throw new RscError(`${timeoutText}\nits handler failed with ${String(failure)}`, { cause: failure });
  }
}

export type { Stream };
