// Turns options and environment variables into the sidecar's flags. The sidecar checks their values.

import { ConfigError, RscError } from "./errors.js";
import { currentTrust, type Trust } from "./trust.js";
import { type Duration, type Logger, parseDuration } from "./types.js";

/** Credentials for the coordinator. A login is renewed, and a token file read again, as needed. */
export type Credentials = { username: string; password: string } | { token: string } | { tokenFile: string };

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
  /** PEM file of trusted CAs. Default: those that Node trusts. */
  caFile?: string;
  /** PEM files for mutual TLS. They are read again for every new connection. */
  certificateFile?: string;
  keyFile?: string;
  /** Accepts any server certificate, which lets an attacker pose as the server. */
  tlsInsecure?: boolean;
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

/** An option of the kind `"switch"` is on by default, and has a flag that turns it off. */
type Kind = "string" | "number" | "duration" | "switch";
type Kinds<Options> = Record<Exclude<keyof Options, keyof ConnectionOptions>, Kind>;

export const PRODUCER_OPTIONS: Kinds<ProducerOptions> = {
  publishTimeout: "duration",
  maxMessageSize: "number",
};

export const GROUP_OPTIONS: Kinds<GroupOptions> = { timeout: "duration" };

export const CONSUMER_OPTIONS: Kinds<ConsumerOptions> = {
  concurrency: "number",
  retryFor: "duration",
  maxDeliveries: "number",
  handlerTimeout: "duration",
  retryDelay: "duration",
  maxRetryDelay: "duration",
  drainTimeout: "duration",
  handoffWait: "duration",
  will: "switch",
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

/** The flag of each Redis setting, and its environment variable. */
const REDIS_SETTINGS: Record<keyof RedisSettings, [flag: string, variable?: string]> = {
  urls: ["--redis-url", "RSC_REDIS_URL"],
  mode: ["--redis-mode", "RSC_REDIS_MODE"],
  sentinelMaster: ["--sentinel-master", "RSC_REDIS_SENTINEL_MASTER"],
  username: ["--redis-username", "RSC_REDIS_USERNAME"],
  password: ["--redis-password", "RSC_REDIS_PASSWORD"],
  passwordFile: ["--redis-password-file", "RSC_REDIS_PASSWORD_FILE"],
  caFile: ["--redis-ca-file", "RSC_REDIS_CA_FILE"],
  certificateFile: ["--redis-certificate-file"],
  keyFile: ["--redis-key-file"],
  tlsInsecure: ["--redis-tls-insecure"],
};

const CONNECTION_VARIABLES = [
  ...["RSC_COORDINATOR", "RSC_COORDINATOR_CA_FILE", "RSC_TOKEN", "RSC_USER", "RSC_PASSWORD"],
  ...Object.values(REDIS_SETTINGS).flatMap(([, name]) => name ?? []),
];

/**
 * The settings of one client.
 *
 * Secrets are read from the environment only together with the address that they belong to, so that
 * they are never sent to a server that the caller named.
 */
export class Settings {
  readonly stream: string;
  readonly flags: string[] = [];
  /** Whether there is no connection setting at all, so that the sidecar uses its default addresses. */
  readonly usesDefaults: boolean;
  login?: { username: string; password: string };
  readonly trust: Trust | undefined;
  /** The option or variable that each flag stands for. */
  readonly #names = new Map<string, string>();

  constructor(
    stream: string,
    options: ConnectionOptions,
    kinds: Record<string, Kind>,
    { usesRedis = true } = {},
  ) {
    this.stream = checkText("stream", stream);
    const { coordinator, redis, credentials, coordinatorCaFile, logger: _logger, ...others } = options;
    const allKinds: Record<string, Kind> = usesRedis ? { ...kinds, commandTimeout: "duration" } : kinds;
    for (const [name, value] of Object.entries(others)) {
      if (!Object.hasOwn(allKinds, name)) throw new ConfigError(`unknown option ${name}`);
      const flag = `--${name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)}`;
      if (allKinds[name] === "switch") this.#setSwitch(flag, name, value);
      else this.#set(flag, name, value, allKinds[name]);
    }
    // One setting is enough to require all addresses, so that a password never goes to a default address, and
    // a process that is half configured does not use a local server.
    const hasOption = [coordinator, redis, credentials, coordinatorCaFile].some(
      (value) => value !== undefined,
    );
    this.usesDefaults = !hasOption && !CONNECTION_VARIABLES.some(variable);
    if (this.usesDefaults) return;
    if (coordinator === undefined) {
      this.#setEach("--coordinator", "RSC_COORDINATOR", requireVariable("RSC_COORDINATOR", "coordinator"));
      this.#setCredentials(credentials ?? credentialsFromEnvironment());
    } else {
      this.#setEach("--coordinator", "coordinator", coordinator);
      this.#setCredentials(credentials);
    }
    if (coordinator === undefined && coordinatorCaFile === undefined) {
      // Unlike the option, an inherited variable is no mistake beside `http://`.
      const usesTls = /https:\/\//i.test(variable("RSC_COORDINATOR") ?? "");
      const caFile = usesTls ? variable("RSC_COORDINATOR_CA_FILE") : undefined;
      this.#set("--coordinator-ca-file", "RSC_COORDINATOR_CA_FILE", caFile);
    } else {
      this.#set("--coordinator-ca-file", "coordinatorCaFile", coordinatorCaFile);
    }
    if (usesRedis) this.#setRedis(redis);
    if (this.flags.some((flag) => TLS_URL.test(flag))) this.trust = currentTrust();
  }

  /** Replaces the flags in an error of the sidecar with the names that the application has used. */
  translate(error: unknown): unknown {
    if (!(error instanceof RscError)) return error;
    const rename = (text: string, flag: string) => this.#names.get(flag) ?? text;
    const message = error.message.replace(/(--[a-z-]+)(?: <\w+>)?/g, rename);
    if (message === error.message) return error;
    // A new error, because the stack trace repeats the message.
    return Object.assign(new (error.constructor as typeof RscError)(message), error);
  }

  #setCredentials(credentials: Credentials | undefined): void {
    if (credentials === undefined) return;
    if ("token" in credentials) {
      checkOptions(credentials, ["token"], "credentials.");
      return this.#set("--token", "token", credentials.token);
    }
    if ("tokenFile" in credentials) {
      checkOptions(credentials, ["tokenFile"], "credentials.");
      return this.#set("--token-file", "tokenFile", credentials.tokenFile);
    }
    checkOptions(credentials, ["username", "password"], "credentials.");
    this.login = {
      username: checkText("credentials.username", credentials.username),
      password: checkText("credentials.password", credentials.password),
    };
  }

  #setRedis(redis: string | RedisSettings | undefined): void {
    if (redis === undefined) requireVariable("RSC_REDIS_URL", "redis");
    const settings: Partial<RedisSettings> = typeof redis === "string" ? { urls: redis } : (redis ?? {});
    checkOptions(settings, Object.keys(REDIS_SETTINGS) as (keyof RedisSettings)[], "redis.");
    for (const [setting, [flag, variableName]] of Object.entries(REDIS_SETTINGS)) {
      const value = settings[setting as keyof RedisSettings];
      const name = setting === "urls" && typeof redis === "string" ? "redis" : `redis.${setting}`;
      this.#names.set(flag, name);
      if (redis === undefined && variableName) this.#set(flag, variableName, variable(variableName));
      else if (setting === "urls") this.#setEach(flag, name, value);
      else if (setting !== "tlsInsecure") this.#set(flag, name, value);
      else if (value === true) this.flags.push(flag);
    }
  }

  /** Sets a required flag to one string, or to each of a list. */
  #setEach(flag: string, name: string, values: unknown): void {
    const list: unknown[] = [values].flat();
    if (list.length === 0 || values === "") throw new ConfigError(`${name}: a URL is required`);
    for (const value of list) this.#set(flag, name, checkText(name, value));
  }

  #setSwitch(flag: string, name: string, value: unknown): void {
    if (value !== undefined && typeof value !== "boolean") throw new TypeError(`${name} must be a boolean`);
    if (value === false) this.flags.push(flag.replace("--", "--no-"));
  }

  #set(flag: string, name: string, value: unknown, kind: Kind = "string"): void {
    // Without a CA file, the child trusts what Node trusts.
    const isNodeTrusted = value === undefined && flag.endsWith("-ca-file");
    this.#names.set(flag, isNodeTrusted ? "NODE_EXTRA_CA_CERTS" : name);
    if (value !== undefined) this.flags.push(`${flag}=${format(name, value, kind)}`);
  }
}

function format(name: string, value: unknown, kind: Kind): string {
  if (kind === "string") return checkText(name, value);
  if (kind === "duration") return `${checkDuration(name, value)}ms`;
  if (typeof value !== "number") throw new TypeError(`${name} must be a number`);
  if (!Number.isSafeInteger(value) || value < 0) throw new ConfigError(`${name}: ${value} is not a count`);
  return String(value);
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

function variable(name: string): string | undefined {
  return process.env[name] || undefined;
}

function requireVariable(name: string, option: string): string {
  const value = variable(name);
  if (value === undefined) throw new ConfigError(`pass ${option}, or set ${name}`);
  return value;
}

function credentialsFromEnvironment(): Credentials | undefined {
  const token = variable("RSC_TOKEN");
  if (token !== undefined) return { token };
  const username = variable("RSC_USER");
  if (username === undefined) return undefined;
  return { username, password: requireVariable("RSC_PASSWORD", "credentials") };
}
