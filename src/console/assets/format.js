// Formats numbers and durations. Unknown values are shown as "unknown", never as 0.

import { h } from "./dom.js";

const numberFormat = new Intl.NumberFormat();
const UNKNOWN = "unknown";

/**
 * @template T
 * @param {T} value
 * @returns {value is NonNullable<T>}
 */
export function isKnown(value) {
  return value !== null && value !== undefined;
}

/** @param {Maybe<number>} value */
export function count(value) {
  return isKnown(value) ? numberFormat.format(value) : UNKNOWN;
}

/** @param {string} [reason] */
export function unknown(reason) {
  return h("span", { class: "unknown", title: reason }, UNKNOWN);
}

/**
 * Renders a number. If it is unknown, `reason` becomes the tooltip.
 * @param {Maybe<number>} value
 * @param {{atLeast?: boolean, reason?: Maybe<string>}} options
 */
export function amount(value, { atLeast = false, reason } = {}) {
  if (!isKnown(value)) return unknown(reason || "not reported by Redis");
  return h(
    "span",
    { class: "number", title: String(value) },
    (atLeast ? "≥ " : "") + numberFormat.format(value),
  );
}

/**
 * Formats a value with one decimal place below 10, and none otherwise.
 * @param {Maybe<number>} value
 */
export function rounded(value) {
  if (!isKnown(value)) return UNKNOWN;
  if (value > 0 && value < 0.1) return `< ${count(0.1)}`;
  return count(value >= 10 ? Math.round(value) : Math.round(value * 10) / 10);
}

/**
 * Renders a number of messages per second.
 * @param {Maybe<number>} perSecond
 */
export function rate(perSecond) {
  if (!isKnown(perSecond)) return unknown("not measured");
  return h("span", { class: "number rate" }, `${rounded(perSecond)}/s`);
}

/**
 * Formats a size as `512 B` or `1.5 MiB`.
 * @param {number} size
 */
export function bytes(size) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(size, 1)) / 10), units.length - 1);
  return `${rounded(size / 1024 ** power)} ${units[power]}`;
}

/**
 * @param {Maybe<number>} number
 * @param {string} item
 */
export function plural(number, item, many = `${item}s`) {
  return `${count(number)} ${number === 1 ? item : many}`;
}

/**
 * Formats milliseconds as `4 s`, `2 min 5 s`, `3 h 10 min` or `2 d 4 h`.
 * @param {Maybe<number>} ms
 */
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

/**
 * Formats ascending numbers as `0–3, 7`, truncated after `limit` ranges.
 * @param {number[]} numbers
 */
export function ranges(numbers, limit = 8) {
  /** @type {{first: number, last: number}[]} */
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

/** @param {{first: number, last: number}} range */
function rangeText({ first, last }) {
  if (first === last) return `${first}`;
  return last === first + 1 ? `${first}, ${last}` : `${first}–${last}`;
}

/**
 * Returns the indexes of shards, ascending.
 * @param {{shardIndex: number}[]} list
 */
export function indexesOf(list) {
  return list.map((shard) => shard.shardIndex).sort((one, other) => one - other);
}

/**
 * Formats shards as `shard 4` or `shards 0–3`.
 * @param {{shardIndex: number}[]} list
 */
export function shards(list) {
  return `${list.length === 1 ? "shard" : "shards"} ${ranges(indexesOf(list))}`;
}
