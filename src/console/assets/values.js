// Shows and copies keys, errors and the values of fields exactly as they are stored.

import { h, button, replace } from "./dom.js";
import { count } from "./format.js";
import { escapeCharacter, splitInvisible } from "./invisible.js";
import { indentJson } from "./json.js";

export const PREVIEW_LENGTH = 400;
/** Spaces that are easy to miss: at either end, or several in a row. */
const ODD_SPACES = /(^ +| +$| {2,})/;

/** @param {Api.FieldText} value */
export function bytesOf(value) {
  if (typeof value === "string") return new TextEncoder().encode(value);
  return Uint8Array.from(atob(value.base64), (character) => character.charCodeAt(0));
}

/**
 * Returns a text as it is, and other bytes as `base64 …`.
 * @param {Api.FieldText} value
 */
export function textOf(value) {
  return typeof value === "string" ? value : `base64 ${value.base64}`;
}

/** @param {string} text */
function markSpaces(text) {
  return text.split(ODD_SPACES).map((part, at) => (at % 2 ? h("span", { class: "spaces" }, part) : part));
}

/**
 * Renders a text with a mark for each invisible character.
 * @param {string} text
 */
export function exact(text, { isOneLine = false } = {}) {
  const parts = splitInvisible(text, { isOneLine }).map(({ text, isVisible }) => {
    if (isVisible) return isOneLine ? markSpaces(text) : text;
    return h("span", { class: "escape", "data-code": text.codePointAt(0) }, escapeCharacter(text));
  });
  return h("span", { class: "exact" }, parts);
}

/**
 * Renders a key or a field's name, so that different ones look different.
 * @param {Api.FieldText} value
 */
export function exactLine(value) {
  if (typeof value === "string") return exact(value, { isOneLine: true });
  return [h("span", { class: "encoding" }, "base64 "), exact(value.base64)];
}

/**
 * Handles `copy`: a selection within one value gets its characters, and not their marks.
 * @param {ClipboardEvent} event
 */
export function copySelectedValue(event) {
  const selection = getSelection();
  if (event.defaultPrevented || !selection?.rangeCount) return;
  const range = selection.getRangeAt(0);
  const value = [...document.querySelectorAll(".exact")].find((element) => range.intersectsNode(element));
  if (!value) return;
  // A triple click selects up to the start of the next block.
  const inside = range.cloneRange();
  if (!value.contains(range.startContainer)) inside.setStart(value, 0);
  if (!value.contains(range.endContainer)) inside.setEnd(value, value.childNodes.length);
  if (inside.collapsed || String(inside).trim() !== String(range).trim()) return;
  const selected = [...value.childNodes].filter((node) => inside.intersectsNode(node));
  setClipboard(event, selected.map((node) => selectedText(node, inside)).join(""));
}

/**
 * Returns the stored text for the part of `node` that is in `range`.
 * @param {Node} node
 * @param {Range} range
 */
function selectedText(node, range) {
  const part = new Range();
  part.selectNodeContents(node);
  if (node.contains(range.startContainer)) part.setStart(range.startContainer, range.startOffset);
  if (node.contains(range.endContainer)) part.setEnd(range.endContainer, range.endOffset);
  const code = node instanceof HTMLElement && node.dataset.code;
  return code && String(part) ? String.fromCodePoint(Number(code)) : String(part);
}

/**
 * @param {ClipboardEvent} event
 * @param {string} text
 */
function setClipboard(event, text) {
  event.clipboardData?.setData("text/plain", text);
  event.preventDefault();
}

/**
 * `navigator.clipboard` would be missing on a page without TLS.
 * @param {string} text
 */
function copy(text) {
  const listener = (/** @type {ClipboardEvent} */ event) => setClipboard(event, text);
  addEventListener("copy", listener, { capture: true });
  document.execCommand("copy");
  removeEventListener("copy", listener, { capture: true });
}

/** @typedef {{name: string, text: () => string, copied?: string}} Form One way to show a value. */

/**
 * Returns the forms of a value, the most readable first.
 * @param {Api.FieldText} value
 * @returns {[Form, ...Form[]]}
 */
function formsOf(value) {
  const hex = {
    name: "hex",
    text: () => Array.from(bytesOf(value), (byte) => byte.toString(16).padStart(2, "0")).join(" "),
  };
  if (typeof value !== "string") return [{ name: "base64", text: () => value.base64 }, hex];
  const indented = indentJson(value);
  if (indented !== null && indented !== value) {
    return [
      { name: "formatted", text: () => indented, copied: value },
      { name: "raw", text: () => value },
    ];
  }
  const text = { name: "text", text: () => value };
  const isBinary = /[^\P{Cc}\n\r\t]/u.test(value);
  return isBinary ? [text, hex] : [text];
}

/**
 * Renders a field's value, with buttons for its other form, the rest of it and a copy.
 * @param {Api.FieldText} value
 * @param {{isStart?: boolean}} options `isStart` says that the coordinator has sent only the value's start.
 */
export function fieldValue(value, { isStart = false } = {}) {
  const forms = formsOf(value);
  const shown = h("span");
  const small = { class: "small" };
  let [form, otherForm] = forms;
  let isWhole = false;
  const more = button("", () => show({ isWhole: true }), small);
  const toggle = button(
    "",
    () => {
      if (otherForm) [form, otherForm] = [otherForm, form];
      show({ isWhole });
    },
    small,
  );
  const copyButton = button(
    isStart ? "copy this part" : "copy",
    () => copy(form.copied ?? form.text()),
    small,
  );

  /** @param {{isWhole: boolean}} options */
  function show(options) {
    ({ isWhole } = options);
    const text = form.text();
    const isCut = !isWhole && text.length > PREVIEW_LENGTH;
    const isEncoded = form.name === "base64" || form.name === "hex";
    shown.className = form.copied || form.name === "raw" ? "json" : "";
    replace(
      shown,
      isEncoded && h("span", { class: "encoding" }, `${form.name} `),
      exact(isCut ? text.slice(0, PREVIEW_LENGTH) : text),
      (isCut || isStart) && "…",
    );
    replace(more, `${isStart ? "first" : "all"} ${count(text.length)} characters`);
    replace(toggle, otherForm?.name);
    more.hidden = !isCut;
    toggle.hidden = !otherForm;
    // A double click selects a single word.
    copyButton.hidden = !otherForm && text.length <= PREVIEW_LENGTH && !/\s/.test(text);
  }

  show({ isWhole });
  return [shown, h("span", { class: "value-tools" }, more, toggle, copyButton)];
}
