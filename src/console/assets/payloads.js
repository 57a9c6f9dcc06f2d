// Renders the keys, fields and errors of messages.

import { h, button, replace, table } from "./dom.js";
import { get, monitoringPath } from "./api.js";
import { count, plural, time } from "./format.js";
import { indentJson } from "./json.js";
import { idMillis } from "./model.js";
import { keyUrl } from "./urls.js";

const PREVIEW_LENGTH = 400;
/** The API takes no longer key. */
const MAX_KEY_BYTES = 4_096;
/** Lists cut a key to 256 bytes, or to the last whole character within them. A shorter key is complete. */
const MIN_CUT_KEY_BYTES = 253;

function text(part) {
  if (typeof part === "string") return part;
  return `base64 ${part.base64}`;
}

function byteLength(part) {
  return typeof part === "string" ? new TextEncoder().encode(part).length : atob(part.base64).length;
}

/** Renders the start of a text, with a button that shows the rest. */
function shortened(full, className) {
  const isLong = full.length > PREVIEW_LENGTH;
  const element = h("span", { class: className }, isLong ? `${full.slice(0, PREVIEW_LENGTH)}…` : full);
  if (!isLong) return element;
  const more = button(
    `all ${full.length} characters`,
    () => {
      replace(element, full);
      more.remove();
    },
    { class: "small" },
  );
  return [element, " ", more];
}

/** Renders a field's value. JSON is indented, with a button that shows it as it is stored. */
function value(part) {
  if (typeof part !== "string") return shortened(text(part), "bytes");
  const indented = indentJson(part);
  if (indented === null || indented === part) return shortened(part, "");
  const content = h("span", {}, shortened(indented, "json"));
  let isRaw = false;
  const toggle = button(
    "raw",
    () => {
      isRaw = !isRaw;
      replace(toggle, isRaw ? "formatted" : "raw");
      replace(content, shortened(isRaw ? part : indented, "json"));
    },
    { class: "small" },
  );
  return [content, " ", toggle];
}

function fieldList(group, message) {
  const toRow = ([name, content]) => {
    const isKey = name === "rsc-key" && byteLength(content) <= MAX_KEY_BYTES;
    return [h("dt", {}, text(name)), h("dd", {}, isKey ? keyText(content, group) : value(content))];
  };
  return [
    h("dl", { class: "fields" }, message.fields.map(toRow)),
    "omittedBytes" in message
      ? h("p", { class: "muted" }, `Too large to show: ${plural(message.omittedBytes, "byte")} omitted.`)
      : null,
  ];
}

/** Renders `summary` on one line, which opens to `intro` and the message's fields. */
export function fieldsOnRequest(group, summary, message, intro = null) {
  const details = h("details", { class: "one-line" }, h("summary", {}, summary));
  details.addEventListener("toggle", () => details.append(h("div", {}, intro, fieldList(group, message))), {
    once: true,
  });
  return details;
}

/** Returns the start of the fields that the producer's application wrote. */
export function preview(message) {
  const own = message.fields.filter(([name]) => !text(name).startsWith("rsc-"));
  const parts = own.map(([name, content]) => `${text(name)} ${text(content).slice(0, PREVIEW_LENGTH)}`);
  return parts.join(" · ").slice(0, PREVIEW_LENGTH) || "Fields";
}

export function messageTable(group, caption, messages) {
  const rows = messages.map((message) => [
    [
      h("span", { class: "name" }, message.id),
      message.streamKey ? h("small", { class: "name" }, " ", message.streamKey) : null,
    ],
    time(idMillis(message.id)),
    fieldList(group, message),
  ]);
  return table(caption, ["Id", "Time", "Fields"], rows, { class: "cards messages" });
}

/** Reads one message and renders it. Rejects if the request fails. */
export async function loadMessage(group, { shardIndex, id }) {
  const { messages } = await get(`${monitoringPath(group, "shards", shardIndex, "messages")}?id=${id}`);
  return messages.length
    ? messageTable(group, "Message", messages)
    : h("p", { class: "placeholder" }, `Message ${id} was trimmed or deleted.`);
}

/** Renders a partition key. With a `group`, it links to its page, so it must be complete. */
export function keyText(key, group = null) {
  if (key === null || key === undefined) return h("span", { class: "muted" }, "-");
  if (!group || !key) return h("span", { class: "name key" }, text(key));
  const href = keyUrl(group, key);
  return h("a", { class: "name key", href, title: "Show the key", "data-key": href }, text(key));
}

/** Returns whether the coordinator may have shortened a key in a list. */
function mayBeCut(key) {
  return Boolean(key) && byteLength(key) >= MIN_CUT_KEY_BYTES;
}

/** Like `keyText`, for a key from a list. If it may be the start of a longer one, it has no link. */
export function listedKey(key, group) {
  if (!mayBeCut(key)) return keyText(key, group);
  return h("span", { title: "The key may be longer. Its message has all of it." }, keyText(key), "…");
}

/** Renders the key of a dead letter, whose fields have all of it. */
export function deadLetterKey({ key, fields }, group) {
  if (!mayBeCut(key)) return keyText(key, group);
  const [, whole] =
    fields.findLast(([name]) => name === "rsc-key") ?? fields.find(([name]) => name === "rsc-field-key");
  if (byteLength(whole) > MAX_KEY_BYTES) return listedKey(key, group);
  return h("a", { href: keyUrl(group, whole), title: "Show the key" }, keyText(key), "…");
}

export function keyList(keys, group) {
  return h(
    "ul",
    { class: "inline keys" },
    keys.map((key) => h("li", {}, listedKey(key, group))),
  );
}

export function errorText(error) {
  return error ? h("span", { class: "last-error" }, error) : h("span", { class: "muted" }, "no error");
}

/** Renders the coordinator's counts by error, of `total` messages. `urlOf` makes each error a link. */
export function errorCounts(errors, total, urlOf = null) {
  if (!errors?.length) return null;
  const rows = errors.map(({ error, count: number }) => [
    count(number),
    urlOf && error ? h("a", { href: urlOf(error) }, errorText(error)) : errorText(error),
  ]);
  const others = errors.reduce((rest, item) => rest - item.count, total);
  if (others > 0) rows.push([count(others), h("span", { class: "muted" }, "other errors")]);
  const columns = [{ name: "Count", class: "right narrow" }, "Error"];
  return table("Counts by error", columns, rows, { class: "error-counts" });
}
