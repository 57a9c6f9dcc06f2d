// Renders the keys, fields and errors of messages.

import { h, isolated, placeholder, table } from "./dom.js";
import { get, monitoringPath } from "./api.js";
import { count, isKnown, plural } from "./format.js";
import { idMillis, placeOf } from "./model.js";
import { time } from "./times.js";
import { keyUrl } from "./urls.js";
import { bytesOf, exact, exactLine, fieldValue, PREVIEW_LENGTH, textOf } from "./values.js";

/** The API takes no longer key. */
const MAX_KEY_BYTES = 4_096;
/** Lists cut a key to 256 bytes, or to the last whole character within them. A shorter key is complete. */
const MIN_CUT_KEY_BYTES = 253;
/** Likewise, lists cut an error to 512 bytes. One that was cut to another length ends with `CUT_MARK`. */
const MIN_CUT_ERROR_BYTES = 509;
const CUT_MARK = "…";
/** The coordinator cuts each value of a message that exceeds a page to this length. */
const CUT_VALUE_BYTES = 65_536;

/** Where to find the rest of a dead letter's error. */
export const REST_IN_DEAD_LETTER = "the dead letter's field rsc-error has more";
/** Where to find the rest of a blocked message's error. */
const REST_IN_LOG = "the consumer's log has more";

/** @typedef {{redisKey: string, id: string}} Entry Where Redis stores a message or a dead letter. */

/** @typedef {Api.Message & Api.MessageRef & {streamKey?: string}} ShardMessage */

/**
 * @param {GroupName} group
 * @param {Api.Message} message
 * @param {Entry} entry
 */
function fieldList(group, { fields, omittedBytes }, { redisKey, id }) {
  const rows = fields.map(([name, value]) => {
    const isKey = name === "rsc-key" && bytesOf(value).length <= MAX_KEY_BYTES;
    const isStart = isKnown(omittedBytes) && bytesOf(value).length >= CUT_VALUE_BYTES;
    const shown = isKey ? keyText(value, group) : fieldValue(value, { isStart });
    return [h("dt", {}, exactLine(name)), h("dd", {}, shown)];
  });
  return [
    h("dl", { class: "fields", "data-fixed": true }, rows),
    isKnown(omittedBytes) &&
      h(
        "p",
        { class: "warning" },
        `Too large to show: ${plural(omittedBytes, "byte")} omitted. `,
        `To get all of it, read the entry ${id} of `,
        isolated(redisKey),
        " with XRANGE in redis-cli.",
      ),
  ];
}

/**
 * Renders `summary` on one line, which opens to `intro` and the message's fields.
 * @param {GroupName} group
 * @param {Content} summary
 * @param {Api.Message} message
 * @param {Entry} entry
 * @param {Content} [intro]
 */
export function fieldsOnRequest(group, summary, message, entry, intro) {
  const details = h("details", { class: "one-line", "data-fixed": true }, h("summary", {}, summary));
  const showFields = () => details.append(h("div", {}, intro, fieldList(group, message, entry)));
  details.addEventListener("toggle", showFields, { once: true });
  return details;
}

/**
 * Renders the start of the fields that the producer's application wrote.
 * @param {Api.Message} message
 */
export function preview(message) {
  const own = message.fields.filter(([name]) => !textOf(name).startsWith("rsc-"));
  const parts = own.map(([name, value]) => `${textOf(name)} ${textOf(value).slice(0, PREVIEW_LENGTH)}`);
  return exactLine(parts.join(" · ").slice(0, PREVIEW_LENGTH) || "Fields");
}

/**
 * @param {GroupName} group
 * @param {string} caption
 * @param {ShardMessage[]} messages
 */
export function messageTable(group, caption, messages) {
  const rows = messages.map((message) => ({
    key: placeOf(message),
    cells: [
      [
        h("span", { class: "name" }, message.id),
        message.streamKey && h("small", { class: "name" }, message.streamKey),
      ],
      time(idMillis(message.id)),
      fieldList(group, message, { redisKey: `${group.stream}:${message.shardIndex}`, id: message.id }),
    ],
  }));
  return table(caption, ["Id", "Time", "Fields"], rows, { class: "cards messages" });
}

/**
 * Reads one message and renders it. Rejects if the request fails.
 * @param {GroupName} group
 * @param {Api.MessageRef} place
 */
export async function loadMessage(group, { shardIndex, id }) {
  /** @type {Api.MessagesResponse} */
  const { messages } = await get(`${monitoringPath(group, "shards", shardIndex, "messages")}?id=${id}`);
  if (!messages.length) return placeholder(`Message ${id} was trimmed or deleted.`);
  return messageTable(
    group,
    "Message",
    messages.map((message) => ({ ...message, shardIndex })),
  );
}

/**
 * Renders a partition key. With a `group`, it links to its page, so it must be complete.
 * @param {Maybe<Api.FieldText>} key
 * @param {GroupName} [group]
 */
export function keyText(key, group) {
  if (!isKnown(key)) return h("span", { class: "muted" }, "-");
  if (!key) return h("span", { class: "unknown" }, "empty");
  if (!group) return h("span", { class: "name key" }, exactLine(key));
  return h("a", { class: "name key", href: keyUrl(group, key), title: "Show the key" }, exactLine(key));
}

/**
 * Returns whether the coordinator may have shortened a key in a list.
 * @param {Maybe<Api.FieldText>} key
 */
function mayBeCut(key) {
  return isKnown(key) && bytesOf(key).length >= MIN_CUT_KEY_BYTES;
}

/**
 * Like `keyText`, for a key from a list. If it may be the start of a longer one, it has no link.
 * @param {Maybe<Api.FieldText>} key
 * @param {GroupName} [group]
 */
export function listedKey(key, group) {
  if (!mayBeCut(key)) return keyText(key, group);
  return h("span", { title: "The key may be longer. Its message has all of it." }, keyText(key), "…");
}

/**
 * Renders the key of a dead letter, whose fields have all of it.
 * @param {Api.DeadLetter} deadLetter
 * @param {GroupName} group
 */
export function deadLetterKey({ key, fields }, group) {
  if (!mayBeCut(key)) return keyText(key, group);
  const [, whole] =
    fields.findLast(([name]) => name === "rsc-key") ??
    fields.find(([name]) => name === "rsc-field-key") ??
    [];
  if (!whole || bytesOf(whole).length > MAX_KEY_BYTES) return listedKey(key, group);
  return h("a", { href: keyUrl(group, whole), title: "Show the key" }, keyText(key), "…");
}

/**
 * @param {Maybe<Api.FieldText>[]} keys
 * @param {GroupName} group
 */
export function keyList(keys, group) {
  return h(
    "ul",
    { class: "inline keys" },
    keys.map((key) => h("li", {}, listedKey(key, group))),
  );
}

/**
 * Renders what follows a listed error that may be the start of a longer one.
 * @param {string} error
 * @param {string} rest Where to find the rest.
 */
export function cutNote(error, rest = REST_IN_LOG) {
  const hasMark = error.endsWith(CUT_MARK);
  if (!hasMark && bytesOf(error).length < MIN_CUT_ERROR_BYTES) return null;
  return h("small", { class: "cut" }, `${hasMark ? "" : CUT_MARK} (cut; ${rest})`);
}

/**
 * @param {Maybe<string>} error
 * @param {string} [rest] See `cutNote`.
 * @returns {Content}
 */
export function errorText(error, rest) {
  if (!error) return h("span", { class: "muted" }, "no error");
  return [h("span", { class: "last-error" }, exact(error)), cutNote(error, rest)];
}

/**
 * Renders the coordinator's counts by error, of `total` messages.
 * @param {Maybe<Api.ErrorCount[]>} errors
 * @param {number} total
 * @param {{rest?: string, select?: (error: string, text: Content) => Content}} options `rest` is that of
 *   `cutNote`. `select` wraps an error's text in a link or a button.
 */
export function errorCounts(errors, total, { rest, select } = {}) {
  if (!errors?.length) return null;
  const rows = errors.map(({ error, count: number }) => ({
    key: `error ${error}`,
    cells: [count(number), select && error ? select(error, errorText(error, rest)) : errorText(error, rest)],
  }));
  const others = errors.reduce((remaining, item) => remaining - item.count, total);
  if (others > 0)
    rows.push({ key: "others", cells: [count(others), h("span", { class: "muted" }, "other errors")] });
  const columns = [{ name: "Count", class: "right narrow" }, "Error"];
  return table("Counts by error", columns, rows, { class: "error-counts" });
}
