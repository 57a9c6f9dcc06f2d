// The fields of forms.

import { h } from "./dom.js";
import { duration } from "./format.js";

/** @type {Record<string, number>} */
const UNIT_MS = { ms: 1, s: 1_000, m: 60_000, min: 60_000, h: 3_600_000, d: 86_400_000 };
const DURATION_PART = /(\d+(?:\.\d+)?) *(ms|min|s|m|h|d) */g;

let lastId = 0;

/**
 * Converts a duration such as `5m` or `1h 30m` to milliseconds.
 * @param {string} label
 * @param {string} text
 */
function parseDuration(label, text) {
  const [, number] = /(\d+(?:\.\d+)?) *M(?![a-z])/i.exec(text.replace(DURATION_PART, "")) ?? [];
  if (number) {
    const months = `${Number(number) * 30}d`;
    throw new Error(
      `${label}: ${number}M is ambiguous. Write ${number}m for minutes, or ${months} for months.`,
    );
  }
  if (text.replace(DURATION_PART, ""))
    throw new Error(`${label}: expected a number, or a duration such as 5m.`);
  const parts = [...text.matchAll(DURATION_PART)];
  return Math.round(parts.reduce((sum, [, size, unit = ""]) => sum + Number(size) * (UNIT_MS[unit] ?? 0), 0));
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
