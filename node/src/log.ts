// Passes the child's log to the application's loggers. The Rust client decides what to log.

import { AsyncLocalStorage } from "node:async_hooks";
import { Console } from "node:console";

import { causesOf, describe } from "./causes.js";
import type { Logger } from "./types.js";

type Level = "debug" | "info" | "warn" | "error";
type Fields = Record<string, unknown>;

export interface Line {
  level: Level;
  message: string;
  fields: Fields;
}

/** The error of a handler, which waits for the child's line about it. */
interface Failure {
  /** The key of each message's shard, and its entry ID. */
  messages: { shard: string; entryId: string }[];
  /** The start of the description that the child got. */
  text: string;
  error: unknown;
  /** Restores the handler's context, from which a logger may read the trace. */
  inContext: (log: () => void) => void;
}

/** Nearly every failure gets a line at once. The limit is for those that the child has dropped or ignored. */
const MAX_WAITING_FAILURES = 4_096;
/** The child shortens a long error, but not to less than this. */
const COMPARED_ERROR_LENGTH = 256;
const LEVELS: Record<string, Level> = { ERROR: "error", WARN: "warn", INFO: "info" };

/** The log of one client. */
export class ClientLog {
  readonly stream: string;
  /** The group of a consumer. */
  readonly group: string | undefined;
  readonly logger: Logger | undefined;
  /** Otherwise a logger would get the context of the first client in the process. */
  readonly #inContext = AsyncLocalStorage.snapshot();
  readonly #failures: Failure[] = [];

  constructor(logger: Logger | undefined, stream: string, group?: string) {
    const isLogger = typeof logger?.warn === "function" && typeof logger.error === "function";
    if (logger !== undefined && !isLogger) {
      throw new TypeError("logger must have the methods warn and error, as pino and console do");
    }
    this.logger = logger;
    this.stream = stream;
    this.group = group;
  }

  /** Keeps a handler's error for the line about it. `text` is the description that the child gets. */
  rememberFailure(
    messages: readonly { shard: number; entryId: string }[],
    text: string,
    error: unknown,
  ): void {
    if (this.#failures.length === MAX_WAITING_FAILURES) this.#failures.shift();
    this.#failures.push({
      messages: messages.map(({ shard, entryId }) => ({ shard: `${this.stream}:${shard}`, entryId })),
      text: text.slice(0, COMPARED_ERROR_LENGTH),
      error,
      inContext: AsyncLocalStorage.snapshot(),
    });
  }

  /** Writes the line with the handler's error and returns `true`, if it is about a remembered failure. */
  writeFailure(line: Line): boolean {
    const { shard, id, error: text } = line.fields;
    if (id === undefined || typeof text !== "string") return false;
    const index = this.#failures.findIndex(
      (failure) =>
        failure.messages.some((message) => message.entryId === id && message.shard === shard) &&
        text.startsWith(failure.text),
    );
    if (index === -1) return false;
    const failure = this.#failures.splice(index, 1)[0]!;
    failure.inContext(() => write(this.logger, { ...line, fields: { ...line.fields, err: failure.error } }));
    return true;
  }

  write(line: Line): void {
    this.#inContext(() => write(this.logger, line));
  }
}

/** Parses a line of the child's standard error. It is plain text if the child fails to start, or aborts. */
export function parseLine(text: string): Line {
  try {
    const { level, message, timestamp: _timestamp, target: _target, ...fields } = JSON.parse(text) as Fields;
    if (typeof level === "string" && typeof message === "string") {
      return { level: LEVELS[level] ?? "debug", message, fields };
    }
  } catch {
    // It is reported below.
  }
  return { level: "error", message: "the rsc child process reported an error", fields: { output: text } };
}

/** Writes a line to the logs of the clients that it is about, and once to a logger that several share. */
export function route(line: Line, logs: readonly ClientLog[]): void {
  const { stream, group } = line.fields;
  const named = logs.filter((log) => log.stream === stream && log.group === group);
  if (named.some((log) => log.writeFailure(line))) return;
  // A line that names no client, such as one about a connection, may concern any of them.
  const concerned = named.length > 0 ? named : logs;
  const byLogger = new Map(concerned.filter((log) => log.logger).map((log) => [log.logger, log]));
  if (byLogger.size === 0) write(undefined, line);
  for (const log of byLogger.values()) log.write(line);
}

/** Never throws. If the logger fails, the line is written as if there were none. */
function write(logger: Logger | undefined, line: Line): void {
  if (logger === undefined) return writeText(line);
  try {
    Promise.resolve(callLogger(logger, line)).catch(() => writeText(line));
  } catch {
    writeText(line);
  }
}

function callLogger(logger: Logger, { level, message, fields }: Line): unknown {
  if (logger === console || logger instanceof Console) {
    // A console has no level that could hide these.
    if (level === "debug") return;
    // Sentry looks for an error among the arguments.
    const { err, ...others } = fields;
    return logger[level]?.(`rsc: ${message}`, others, ...("err" in fields ? [err] : []));
  }
  // winston has `log`, and takes the message first. pino can have `log` too, but only it has `bindings`.
  const takesMessageFirst = "log" in logger && !("bindings" in logger);
  if (!takesMessageFirst) return logger[level]?.({ ...fields }, message);
  // winston writes an error among the fields as `{}`.
  const stack = "err" in fields ? { stack: stackOf(fields.err) } : {};
  return logger[level]?.(message, { ...fields, ...stack });
}

/** Writes warnings and errors with `console`, which process managers such as pm2 redirect. */
function writeText({ level, message, fields }: Line): void {
  if (level !== "warn" && level !== "error") return;
  try {
    const { err, ...others } = fields;
    const pairs = Object.entries(others).map(([name, value]) => `${name}=${quote(value)}`);
    const text = [new Date().toISOString(), level.toUpperCase(), "rsc:", message, ...pairs].join(" ");
    // A repeated failure is a warning, and needs no second stack trace.
    console.error("err" in fields && level === "error" ? `${text}\n${stackOf(err)}` : text);
  } catch {
    // There is nowhere left to report it.
  }
}

/** Leaves out an error's other properties, which can hold a request with its credentials. */
function stackOf(error: unknown): string {
  const stacks = causesOf(error).map((link) => (Object(link) as Partial<Error>).stack ?? describe(link));
  return stacks.join("\nCaused by: ");
}

/** Keeps a value, such as a message's key, from forging a line or controlling the terminal. */
function quote(value: unknown): string {
  const escape = (character: string) => `\\u{${character.codePointAt(0)!.toString(16)}}`;
  return JSON.stringify(value).replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, escape);
}
