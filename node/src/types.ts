/** Numbers with units, as the `rsc` command takes them, such as `"250ms"`, `"1.5s"`, `"1h 30m"` or `"2 days"`. */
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
  /* eslint-disable @typescript-eslint/no-explicit-any -- Each logger has other types for its arguments. */
  debug?(...parts: any[]): unknown;
  info?(...parts: any[]): unknown;
  warn(...parts: any[]): unknown;
  error(...parts: any[]): unknown;
  /* eslint-enable @typescript-eslint/no-explicit-any */
}

const DAY = 86_400e3;
/** The milliseconds and the names of each unit of the `humantime` crate, except `M`, which looks like minutes. */
const UNIT_NAMES: [number, string[]][] = [
  [1e-6, ["ns", "nsec", "nanos"]],
  [1e-3, ["us", "µs", "usec"]],
  [1, ["ms", "msec", "millis"]],
  [1e3, ["s", "sec", "secs", "second", "seconds"]],
  [60e3, ["m", "min", "mins", "minute", "minutes"]],
  [3_600e3, ["h", "hr", "hrs", "hour", "hours"]],
  [DAY, ["d", "day", "days"]],
  [7 * DAY, ["w", "wk", "wks", "week", "weeks"]],
  [2_630_016e3, ["month", "months"]],
  [365.25 * DAY, ["y", "yr", "yrs", "year", "years"]],
];
const UNITS = new Map(UNIT_NAMES.flatMap(([length, names]) => names.map((name) => [name, length] as const)));
/** A number and its unit. JavaScript prints very small and very large numbers with an exponent. */
const PART = /(\d[\d\s]*(?:\.\s*\d[\d\s]*)?(?:e[+-]\d+\s*)?)([a-zA-Zµ]+)\s*/gy;

/** Returns whole milliseconds, rounded up, or `undefined` if `value` is not a {@link Duration}. */
export function parseDuration(value: unknown): number | undefined {
  if (typeof value !== "string") return undefined;
  if (value === "0") return 0;
  const text = value.trim();
  if (text === "" || text.replace(PART, "") !== "") return undefined;
  let milliseconds = 0;
  for (const [, number, name] of text.matchAll(PART)) {
    const unit = UNITS.get(name!);
    if (unit === undefined) return undefined;
    milliseconds += Number(number!.replace(/\s/g, "")) * unit;
  }
  // In floating point, 4.03 s are slightly more than 4,030 ms.
  const exact = Number(milliseconds.toPrecision(15));
  return Math.min(Math.ceil(exact), Number.MAX_SAFE_INTEGER);
}
