// Formats numbers and times. Unknown values are shown as "unknown", never as 0.

import { h, setText } from "./dom.js";
import { storeNow } from "./clock.js";

const numberFormat = new Intl.NumberFormat();
const clockTime = new Intl.DateTimeFormat(undefined, {
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
});
const dayAndTime = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });

export const UNKNOWN = "unknown";

export function isKnown(value) {
  return value !== null && value !== undefined;
}

export function count(value) {
  return isKnown(value) ? numberFormat.format(value) : UNKNOWN;
}

export function unknown(reason) {
  return h("span", { class: "unknown", title: reason }, UNKNOWN);
}

/** Renders a number. If it is unknown, `reason` becomes the tooltip. */
export function amount(value, { atLeast = false, reason } = {}) {
  if (!isKnown(value)) return unknown(reason || "not reported by Redis");
  return h(
    "span",
    { class: "number", title: String(value) },
    (atLeast ? "≥ " : "") + numberFormat.format(value),
  );
}

/** Formats a value with one decimal place below 10, and none otherwise. */
export function rounded(value) {
  if (!isKnown(value)) return UNKNOWN;
  if (value > 0 && value < 0.1) return `< ${count(0.1)}`;
  return count(value >= 10 ? Math.round(value) : Math.round(value * 10) / 10);
}

/** Renders a number of messages per second. */
export function rate(perSecond) {
  if (!isKnown(perSecond)) return unknown("not measured");
  return h("span", { class: "number rate" }, `${rounded(perSecond)}/s`);
}

/** Formats a size as `512 B` or `1.5 MiB`. */
export function bytes(size) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(size, 1)) / 10), units.length - 1);
  return `${rounded(size / 1024 ** power)} ${units[power]}`;
}

export function plural(number, item, many) {
  return `${count(number)} ${number === 1 ? item : many || `${item}s`}`;
}

/** Formats milliseconds as `4 s`, `2 min 5 s`, `3 h 10 min` or `2 d 4 h`. */
export function duration(ms) {
  if (!isKnown(ms)) return UNKNOWN;
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 60) return `${seconds} s`;
  const minutes = Math.floor(seconds / 60);
  if (minutes < 60) return seconds % 60 ? `${minutes} min ${seconds % 60} s` : `${minutes} min`;
  const hours = Math.floor(minutes / 60);
  if (hours < 48) return minutes % 60 ? `${hours} h ${minutes % 60} min` : `${hours} h`;
  return `${Math.floor(hours / 24)} d ${hours % 24} h`;
}

const UNIT_MS = { ms: 1, s: 1_000, m: 60_000, min: 60_000, h: 3_600_000, d: 86_400_000 };
const DURATION_PART = /(\d+(?:\.\d+)?) *(ms|min|s|m|h|d) */g;

/** Converts a duration such as `5m` or `1h 30m` to milliseconds. Returns null for any other text. */
export function parseDuration(text) {
  if (!text || text.replace(DURATION_PART, "")) return null;
  const parts = [...text.matchAll(DURATION_PART)];
  return Math.round(parts.reduce((sum, [, number, unit]) => sum + number * UNIT_MS[unit], 0));
}

export function millis(text) {
  const value = text ? Date.parse(text) : NaN;
  return Number.isNaN(value) ? null : value;
}

/** Formats the time of day, adding the date if it is 20 hours or more from now. */
export function timeText(at) {
  const date = new Date(at);
  return Math.abs(Date.now() - at) < 20 * 3600e3 ? clockTime.format(date) : dayAndTime.format(date);
}

/** Returns the milliseconds of a number or an ISO time, or null. A message ID can exceed any date. */
function instant(value) {
  if (typeof value !== "number") return millis(value);
  return Number.isNaN(new Date(value).getTime()) ? null : value;
}

export function time(text) {
  const at = instant(text);
  if (at === null) return unknown();
  const exact = new Date(at).toISOString();
  return h("time", { datetime: exact, title: exact }, timeText(at));
}

/** Renders a relative time that `tick` keeps current. */
export function ago(text) {
  const at = instant(text);
  if (at === null) return unknown();
  const exact = new Date(at).toISOString();
  return h("time", { datetime: exact, title: exact, "data-ago": at }, `${duration(storeNow() - at)} ago`);
}

/** Renders the time since `at`, which `tick` keeps current. */
export function elapsed(at) {
  return h("span", { "data-since": at }, duration(storeNow() - at));
}

/** Renders a countdown that shows `after` once it has elapsed. */
export function countdown(until, after = "now") {
  const at = instant(until);
  if (at === null) return unknown();
  const exact = new Date(at).toISOString();
  return h(
    "time",
    { datetime: exact, title: exact, "data-until": at, "data-after": after, class: "number" },
    remaining(at, after),
  );
}

function remaining(at, after) {
  const rest = at - storeNow();
  return rest > 0 ? duration(Math.ceil(rest / 1000) * 1000) : after;
}

/** Updates all relative times and countdowns under `root`. */
export function tick(root) {
  for (const element of root.querySelectorAll("[data-ago]")) {
    setText(element, `${duration(storeNow() - Number(element.dataset.ago))} ago`);
  }
  for (const element of root.querySelectorAll("[data-until]")) {
    setText(element, remaining(Number(element.dataset.until), element.dataset.after));
  }
  for (const element of root.querySelectorAll("[data-since]")) {
    setText(element, duration(storeNow() - Number(element.dataset.since)));
  }
}

/** Formats ascending numbers as `0–3, 7`, truncated after `limit` ranges. */
export function ranges(numbers, limit = 8) {
  const found = [];
  for (const number of numbers) {
    const previous = found.at(-1);
    if (previous && previous.last + 1 === number) previous.last = number;
    else found.push({ first: number, last: number });
  }
  const shown = found.slice(0, limit).map(rangeText).join(", ");
  const omitted = found.slice(limit).reduce((sum, { first, last }) => sum + last - first + 1, 0);
  return omitted ? `${shown} and ${count(omitted)} more` : shown;
}

function rangeText({ first, last }) {
  if (first === last) return `${first}`;
  return last === first + 1 ? `${first}, ${last}` : `${first}–${last}`;
}

/** Formats ascending shard indexes as `shard 4` or `shards 0–3`. */
export function shards(numbers) {
  return `${numbers.length === 1 ? "shard" : "shards"} ${ranges(numbers)}`;
}
