// Checks the types of options. The child checks their values, and completes them from the environment.

import { ConfigError } from "./errors.js";
import { currentTrust, type Trust } from "./trust.js";
import { type Duration, type Logger, parseDuration } from "./types.js";

/** Credentials for the coordinator. A login is renewed, and a token file read again, as needed. */
export type Credentials =
  | {
      username: string;
      password: string;
      /** Sends both with every request, instead of logging in for a token. */
      basic?: boolean;
    }
  | { token: string }
  | { tokenFile: string };

/** Redis settings for Cluster, Sentinel, a password file or custom TLS. */
export interface RedisSettings {
  /** One server, some cluster nodes or all sentinels. Use `rediss://` for TLS. */
  urls: string | readonly string[];
  mode?: "standalone" | "cluster" | "sentinel";
  sentinelMaster?: string;
  username?: string;
  password?: string;
  /** It is read again for every new connection. */
  passwordFile?: string;
  /** Overrides the URL. */
  database?: number;
  /** PEM file of trusted CAs. Default: those that Node trusts. */
  caFile?: string;
  /** PEM files for mutual TLS. They are read again for every new connection. */
  certificateFile?: string;
  keyFile?: string;
  /** The name to verify in certificates. Default: each server's host. */
  serverName?: string;
  /** Accepts any server certificate, which lets an attacker pose as the server. */
  tlsInsecure?: boolean;
  /** Maps each `host:port` that a cluster or sentinel announces to a reachable one. */
  nodeMappings?: Readonly<Record<string, string>>;
  /** The time limit for each step of connecting (1 s). */
  connectTimeout?: Duration;
}

/**
 * If neither these options nor the environment have an address, a credential or a CA file, the client uses
 * `http://127.0.0.1:8080` and `redis://127.0.0.1:6379`. Otherwise it needs both addresses.
 */
export interface ConnectionOptions {
  /**
   * The URL of each coordinator instance. Default: `RSC_COORDINATOR`, with `RSC_COORDINATOR_CA_FILE`, and
   * `RSC_TOKEN` or `RSC_USER` and `RSC_PASSWORD`.
   */
  coordinator?: string | readonly string[];
  /** A URL, or further settings. Default: `RSC_REDIS_URL`, with the other `RSC_REDIS_*` variables. */
  redis?: string | RedisSettings;
  credentials?: Credentials;
  /** PEM file of CAs trusted for `https://`. Default: those that Node trusts. */
  coordinatorCaFile?: string;
  /** The timeout of a Redis command (2 s). */
  commandTimeout?: Duration;
  /** Gets the log, with fields. Default: warnings and errors go to `console.error` as text. */
  logger?: Logger;
}

export interface ProducerOptions extends ConnectionOptions {
  /** How long to wait for routing and for Redis to be available (10 s). */
  publishTimeout?: Duration;
  /** The limit for a message's field names and values, in bytes (512 MiB). */
  maxMessageSize?: number;
}

/** `redis` is not used. It is accepted so that all clients can share their settings. */
export interface GroupOptions extends Omit<ConnectionOptions, "commandTimeout"> {
  /**
   * How long to wait for one coordinator, and for how long to repeat a request that fails (10 s). A
   * coordinator that is making a change gets another minute.
   */
  timeout?: Duration;
}

export interface ConsumerOptions extends ConnectionOptions {
  /** How many handler calls run at once, up to 1000. Default: 16, or 1 for `runBatches` without `perKey`. */
  concurrency?: number;
  /**
   * Dead-letters a message once it has been failing for this long, such as `"1h"`. Default: no limit. It
   * applies to each message in turn, so it does not limit a key's backlog. It gives up order, so leave it
   * unset if you build state from a key's history.
   */
  retryFor?: Duration;
  /** Dead-letters a message after this many failures. Prefer `retryFor`. */
  maxDeliveries?: number;
  /** A handler that runs for longer has failed, and its `signal` aborts (5 min). */
  handlerTimeout?: Duration;
  /** The first delay after a failure (250 ms). It doubles with each attempt. */
  retryDelay?: Duration;
  /** The longest delay after a failure (30 s). */
  maxRetryDelay?: Duration;
  /**
   * How long handlers may run once the consumer is stopping (20 s, or `handlerTimeout` with `handoffWait`).
   * Give the process 10 s more to exit.
   */
  drainTimeout?: Duration;
  /** How long a shard that moves waits for running handlers. After that, only their own keys wait. */
  handoffWait?: Duration;
  /**
   * Whether other consumers take over as soon as this process ends (true). Set it to `false` if a handler's
   * work can outlive the process, as in a child process. They then wait until it times out (15 s).
   */
  will?: boolean;
  /** Whether the messages of a key (the default) or of a whole shard are handled one at a time. */
  order?: "key" | "shard";
  /** The field with the key of messages that other producers, such as Debezium, have written. */
  keyField?: string;
  /**
   * Ends the tenant's name in a key, such as `":"` for `acme:order-7`. One tenant's flood then
   * delays only that tenant, and gets about three quarters of the handlers. It has 1 to 16 bytes,
   * and cannot be combined with `order: "shard"`.
   */
  tenantSeparator?: string;
  /** Unique among running consumers. Default: the host name and a random suffix. */
  memberId?: string;
  /** `xackdel` deletes acknowledged messages, and `auto` does so if Redis can. Default: `xack`. */
  ackMode?: "xack" | "xackdel" | "auto";
  /** The limit of buffered messages per shard. Default: 128, growing to 10000. */
  readAhead?: number;
  /** The sidecar's memory limit for messages (64 MiB). */
  maxBufferBytes?: number;
  /** The limit per Redis node (512). A cluster needs one per shard. */
  maxConnections?: number;
  /** The time after which slow or failing work is reported (30 s). */
  stalledAfter?: Duration;
}

type Kind = "string" | "strings" | "mapping" | "number" | "duration" | "boolean";
type Kinds<Options> = Record<Exclude<keyof Options, keyof Omit<ConnectionOptions, "commandTimeout">>, Kind>;

export const PRODUCER_OPTIONS: Kinds<ProducerOptions> = {
  commandTimeout: "duration",
  publishTimeout: "duration",
  maxMessageSize: "number",
};

export const GROUP_OPTIONS: Kinds<GroupOptions> = { timeout: "duration" };

export const CONSUMER_OPTIONS: Kinds<ConsumerOptions> = {
  commandTimeout: "duration",
  concurrency: "number",
  retryFor: "duration",
  maxDeliveries: "number",
  handlerTimeout: "duration",
  retryDelay: "duration",
  maxRetryDelay: "duration",
  drainTimeout: "duration",
  handoffWait: "duration",
  will: "boolean",
  order: "string",
  keyField: "string",
  tenantSeparator: "string",
  memberId: "string",
  ackMode: "string",
  readAhead: "number",
  maxBufferBytes: "number",
  maxConnections: "number",
  stalledAfter: "duration",
};

const TLS_URL = /(https|rediss|valkeys):/i;

const REDIS_OPTIONS: Record<keyof RedisSettings, Kind> = {
  urls: "strings",
  mode: "string",
  sentinelMaster: "string",
  username: "string",
  password: "string",
  passwordFile: "string",
  database: "number",
  caFile: "string",
  certificateFile: "string",
  keyFile: "string",
  serverName: "string",
  tlsInsecure: "boolean",
  nodeMappings: "mapping",
  connectTimeout: "duration",
};

/** The settings of one client, as the child expects them. */
export class Settings {
  readonly stream: string;
  readonly options: Record<string, unknown>;
  readonly variables = Object.fromEntries(
    Object.entries(process.env).filter(([name]) => name.startsWith("RSC_")),
  );
  readonly trust: Trust | undefined;

  constructor(stream: string, options: ConnectionOptions, kinds: Record<string, Kind>) {
    this.stream = checkText("stream", stream);
    const { redis, credentials, logger: _logger, ...others } = options;
    this.options = formatAll(others, { ...kinds, coordinator: "strings", coordinatorCaFile: "string" });
    if (typeof redis === "string") this.options.redis = { urls: format("redis", redis, "strings") };
    else if (redis !== undefined) this.options.redis = formatAll(redis, REDIS_OPTIONS, "redis.", ["urls"]);
    if (credentials !== undefined) this.options.credentials = formatCredentials(credentials);
    if (TLS_URL.test(JSON.stringify([this.options, this.variables]))) this.trust = currentTrust();
  }
}

function formatCredentials(credentials: Credentials): object {
  const prefix = "credentials.";
  const secret = ["token", "tokenFile"].find((name) => name in credentials);
  if (secret) return formatAll(credentials, { [secret]: "string" }, prefix, [secret]);
  const kinds = { username: "string", password: "string", basic: "boolean" } as const;
  const { basic, ...user } = formatAll(credentials, kinds, prefix, ["username", "password"]);
  return basic ? { basic: user } : { login: user };
}

function formatAll(values: object, kinds: Record<string, Kind>, prefix = "", required: string[] = []) {
  const options = values as Record<string, unknown>;
  checkOptions(options, Object.keys(kinds), prefix);
  const formatted: Record<string, unknown> = {};
  for (const [name, kind] of Object.entries(kinds)) {
    if (options[name] === undefined && !required.includes(name)) continue;
    formatted[name] = format(prefix + name, options[name], kind);
  }
  return formatted;
}

function format(name: string, value: unknown, kind: Kind): unknown {
  if (kind === "string") return checkText(name, value);
  if (kind === "strings") return [value].flat().map((text) => checkText(name, text));
  if (kind === "mapping") return checkMapping(name, value);
  if (kind === "duration") return `${checkDuration(name, value)}ms`;
  if (typeof value !== kind) throw new TypeError(`${name} must be a ${kind}`);
  if (kind === "number" && (!Number.isSafeInteger(value) || Number(value) < 0))
    throw new ConfigError(`${name}: ${value} is not a count`);
  return value;
}

function checkMapping(name: string, value: unknown): unknown {
  // A `Map` would silently become an empty object in JSON.
  if (Object.prototype.toString.call(value) !== "[object Object]")
    throw new TypeError(`${name} must be a plain object`);
  for (const text of Object.entries(value as object).flat()) checkText(`each item of ${name}`, text);
  return value;
}

/** Returns the milliseconds of a {@link Duration}. */
export function checkDuration(name: string, value: unknown): number {
  const milliseconds = parseDuration(value);
  if (milliseconds !== undefined) return milliseconds;
  throw new ConfigError(`${name}: expected a duration with a unit, such as "30s" or "1h", not ${value}`);
}

/** Throws unless `options` is an object with only `known` properties. `prefix` precedes a name in the error. */
export function checkOptions<T>(options: T, known: readonly (keyof T)[], prefix = ""): void {
  if (typeof options !== "object" || options === null) {
    throw new TypeError(`options must be an object, such as { ${known.join(", ")} }`);
  }
  const unknown = Object.keys(options).find((name) => !known.includes(name as keyof T));
  if (unknown !== undefined) throw new ConfigError(`unknown option ${prefix}${unknown}`);
}

export function checkText(name: string, value: unknown): string {
  if (typeof value !== "string") throw new TypeError(`${name} must be a string`);
  if (!value.isWellFormed()) throw new ConfigError(`${name} is not valid Unicode`);
  return value;
}
