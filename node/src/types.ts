/** A number with the unit `ms`, `s`, `m`, `h` or `d`, such as `"250ms"`, `"1.5s"` or `"1h"`. */
export type Duration = string;

/** The state of a client, for a readiness probe: a wrong setting fails it, and a later outage does not. */
export interface Health {
  /** Whether the client has found its stream in Redis, has reached a coordinator, and is running. */
  isReady: boolean;
  notReadyReason: string | null;
}

/**
 * A logger such as pino, winston or `console`.
 *
 * Its methods are called with `(fields, message)`, as pino expects. One with a method `log`, such as winston,
 * gets `(message, fields)`. The field `err` has what a handler has thrown.
 */
export interface Logger {
  debug?(...parts: any[]): unknown;
  info?(...parts: any[]): unknown;
  warn(...parts: any[]): unknown;
  error(...parts: any[]): unknown;
}

const UNITS: Record<string, number> = { ms: 1, s: 1e3, m: 60e3, min: 60e3, h: 3_600e3, d: 86_400e3 };

/** Returns whole milliseconds, rounded up, or `undefined` if `value` is not a {@link Duration}. */
export function parseDuration(value: unknown): number | undefined {
  const match = typeof value === "string" && /^(\d+(?:\.\d+)?(?:e[+-]\d+)?) ?(ms|s|m|min|h|d)$/.exec(value);
  if (!match) return undefined;
  return Math.min(Math.ceil(Number(match[1]) * UNITS[match[2]!]!), Number.MAX_SAFE_INTEGER);
}
