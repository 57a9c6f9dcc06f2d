// Renders times. Each is ISO 8601 with the offset of the browser's zone, so every time field accepts it.

import { h, setText } from "./dom.js";
import { storeNow } from "./clock.js";
import { duration, unknown } from "./format.js";

const clockFormat = new Intl.DateTimeFormat(undefined, {
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  timeZoneName: "short",
});

/** @typedef {Maybe<string | number>} Time An ISO time, or milliseconds since the Unix epoch. */

/**
 * Returns the milliseconds of a time, or null. A message ID can exceed any date.
 * @param {Time} time
 */
export function millis(time) {
  const at = new Date(time ?? NaN).getTime();
  return Number.isNaN(at) ? null : at;
}

/**
 * Formats a time as `2026-01-31T21:00:00.000+09:00`.
 * @param {number} at
 */
export function isoTime(at) {
  const offsetMinutes = -Math.round(new Date(at).getTimezoneOffset());
  const local = millis(at + offsetMinutes * 60_000);
  if (!offsetMinutes || local === null) return new Date(at).toISOString();
  const offset = new Date(Math.abs(offsetMinutes) * 60_000).toISOString().slice(11, 16);
  return new Date(local).toISOString().replace("Z", `${offsetMinutes < 0 ? "-" : "+"}${offset}`);
}

/**
 * Formats the time of day and its zone, for the axis of a chart.
 * @param {number} at
 */
export function clockTime(at) {
  return clockFormat.format(at);
}

/** @param {Time} value */
export function time(value) {
  const at = millis(value);
  return at === null ? unknown() : h("time", { datetime: isoTime(at) }, isoTime(at));
}

/**
 * Renders a relative time that `tick` keeps current.
 * @param {Time} value
 */
export function ago(value) {
  return [elapsed(value), millis(value) === null ? null : " ago"];
}

/**
 * Renders the duration since a time, which `tick` keeps current.
 * @param {Time} value
 */
export function elapsed(value) {
  const at = millis(value);
  if (at === null) return unknown();
  return h(
    "time",
    { datetime: isoTime(at), title: isoTime(at), "data-since": at },
    duration(storeNow() - at),
  );
}

/**
 * Renders a countdown that shows `after` once it has elapsed.
 * @param {Time} until
 */
export function countdown(until, after = "now") {
  const at = millis(until);
  if (at === null) return unknown();
  return h(
    "time",
    { datetime: isoTime(at), title: isoTime(at), "data-until": at, "data-after": after, class: "number" },
    remaining(at, after),
  );
}

/**
 * @param {number} at
 * @param {string} after
 */
function remaining(at, after) {
  const rest = at - storeNow();
  return rest > 0 ? duration(Math.ceil(rest / 1000) * 1000) : after;
}

/** Updates all relative times and countdowns. */
export function tick() {
  for (const element of document.querySelectorAll("time")) {
    const { since, until, after = "" } = element.dataset;
    if (since) setText(element, duration(storeNow() - Number(since)));
    if (until) setText(element, remaining(Number(until), after));
  }
}
