// Renders the keys, fields and errors of messages.

import { h, button, replace, table } from "./dom.js";
import { count, plural, time } from "./format.js";
import { indentJson } from "./json.js";
import { idMillis } from "./model.js";
import { groupUrl } from "./urls.js";

const PREVIEW_LENGTH = 400;

function text(part) {
  if (typeof part === "string") return part;
  return `base64 ${part.base64}`;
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

function fieldList(message) {
  return [
    h(
      "dl",
      { class: "fields" },
      message.fields.map(([name, content]) => [h("dt", {}, text(name)), h("dd", {}, value(content))]),
    ),
    "omittedBytes" in message
      ? h("p", { class: "muted" }, `Too large to show: ${plural(message.omittedBytes, "byte")} omitted.`)
      : null,
  ];
}

/** Renders `summary` on one line, which opens to `intro` and the message's fields. */
export function fieldsOnRequest(summary, message, intro = null) {
  const details = h("details", { class: "one-line" }, h("summary", {}, summary));
  details.addEventListener("toggle", () => details.append(h("div", {}, intro, fieldList(message))), {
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

export function messageTable(caption, messages) {
  const rows = messages.map((message) => [
    [
      h("span", { class: "name" }, message.id),
      message.streamKey ? h("small", { class: "name" }, " ", message.streamKey) : null,
    ],
    time(idMillis(message.id)),
    fieldList(message),
  ]);
  return table(caption, ["Id", "Time", "Fields"], rows, { class: "cards messages" });
}

/** Renders a partition key. With a `group`, a text key links to its messages. */
export function keyText(key, group = null) {
  if (key === null || key === undefined) return h("span", { class: "muted" }, "-");
  if (!group || !key || typeof key !== "string") return h("span", { class: "name key" }, text(key));
  const href = groupUrl(group, "messages", { key });
  return h("a", { class: "name key", href, title: "Show the key's messages", "data-key": href }, key);
}

export function keyList(keys) {
  return h(
    "ul",
    { class: "inline keys" },
    keys.map((key) => h("li", {}, keyText(key))),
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
