// The fields of forms.

import { h } from "./dom.js";
import { duration } from "./format.js";

/**
 * The milliseconds and the names of each unit that the `rsc` command takes.
 * @type {[number, string[]][]}
 */
const UNITS = [
  [1e-6, ["ns", "nsec", "nanos"]],
  [1e-3, ["us", "µs", "usec"]],
  [1, ["ms", "msec", "millis"]],
  [1_000, ["s", "sec", "secs", "second", "seconds"]],
  [60_000, ["m", "min", "mins", "minute", "minutes"]],
  [3_600_000, ["h", "hr", "hrs", "hour", "hours"]],
  [86_400_000, ["d", "day", "days"]],
  [604_800_000, ["w", "wk", "wks", "week", "weeks"]],
  [2_630_016_000, ["month", "months"]],
  [31_557_600_000, ["y", "yr", "yrs", "year", "years"]],
];
const DURATION_PART = /\s*(\d[\d\s]*(?:\.\s*\d[\d\s]*)?)([a-zA-Zµ]+)\s*/gy;

let lastId = 0;

/**
 * Converts a duration such as `5m` or `1h 30m` to milliseconds.
 * @param {string} label
 * @param {string} text
 */
export function parseDuration(label, text) {
  if (text === "0") return 0;
  const malformed = `${label}: expected a number, or a duration such as 5m.`;
  if (text === "" || text.replace(DURATION_PART, "") !== "") throw new Error(malformed);
  let ms = 0;
  for (const [, digits = "", name = ""] of text.matchAll(DURATION_PART)) {
    const count = Number(digits.replace(/\s/g, ""));
    if (name === "M") {
      throw new Error(
        `${label}: ${count}M is ambiguous. Write ${count}m for minutes, or ${count}months for months.`,
      );
    }
    const [unitMs] = UNITS.find(([, names]) => names.includes(name)) ?? [];
    if (unitMs === undefined) throw new Error(malformed);
    ms += count * unitMs;
  }
  return Math.round(ms);
}

/** @typedef {{min?: number, max?: number}} Limits In milliseconds. */

/**
 * Throws an error in the words of the form if a duration is outside its limits.
 * @param {string} label
 * @param {number} ms
 * @param {Limits} limits
 */
function checkDuration(label, ms, { min = 0, max = Infinity }) {
  const text = (/** @type {number} */ limit) => (limit % 1_000 ? `${limit} ms` : duration(limit));
  if (ms < min) throw new Error(`${label}: enter at least ${text(min)}.`);
  if (ms > max) throw new Error(`${label}: enter at most ${text(max)}.`);
}

/**
 * Gives an input its label and hint.
 * @template {Field["input"]} Input
 * @param {Content} label
 * @param {Input} input
 * @param {Content} [hint]
 */
export function field(label, input, hint) {
  input.id = `field-${(lastId += 1)}`;
  const element = h(
    "div",
    { class: "field" },
    h("label", { for: input.id }, label),
    input,
    hint ? h("small", {}, hint) : null,
  );
  return { input, element };
}

/**
 * @param {Content} label
 * @param {string} value
 * @param {Properties} properties
 * @param {Content} [hint]
 */
export function textField(label, value, properties, hint) {
  return field(label, h("input", { type: "text", value, autocomplete: "off", ...properties }), hint);
}

/**
 * @param {string} label
 * @param {Properties} properties
 * @param {Content} hint
 */
export function countField(label, properties, hint) {
  const input = h("input", { type: "number", min: 1, step: 1, inputmode: "numeric", ...properties });
  return field(label, input, hint);
}

/**
 * Creates a field for a duration such as `5m`, or a number of `unitMs`. `value` returns milliseconds, and
 * throws if they are outside `limits`.
 * @param {string} label
 * @param {Maybe<number>} ms
 * @param {number} unitMs
 * @param {string} hint
 * @param {Limits} [limits]
 */
export function durationField(label, ms, unitMs, hint, limits = {}) {
  const shown = ms === null || ms === undefined ? "" : String(ms / unitMs);
  const { input, element } = textField(label, shown, {}, `Or a duration such as 5m. ${hint}`);
  const parse = () => {
    const text = input.value.trim();
    if (!text) return null;
    return /^\d*\.?\d+$/.test(text) ? Math.round(Number(text) * unitMs) : parseDuration(label, text);
  };
  /** @param {Limits} [current] Limits that were not known when the field was created. */
  const value = (current = limits) => {
    const entered = parse();
    if (entered !== null) checkDuration(label, entered, current);
    return entered;
  };
  return { input, element, value, isChanged: () => parse() !== (ms ?? null) };
}

/**
 * Creates a field for a position in a stream, which the coordinator resolves.
 * @param {string} label
 * @param {Properties} properties
 */
export function positionField(label, properties, hint = "") {
  const forms = "earliest, latest, an age such as 5m, a time such as 2026-01-31T12:00:00Z, or an entry ID.";
  const { input, element } = textField(label, "", { spellcheck: "false", ...properties }, `${forms} ${hint}`);
  return { input, element, value: () => input.value.trim() || null };
}

/** @param {string} label */
export function checkField(label) {
  const input = h("input", { id: `field-${(lastId += 1)}`, type: "checkbox" });
  return { input, element: h("div", { class: "field check" }, input, h("label", { for: input.id }, label)) };
}
