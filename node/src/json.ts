// JSON with exact integers of any size, which other languages read and write as a matter of course.
// Node 20 gives no access to a number's text, so such an integer passes through a marked string.

import { randomUUID } from "node:crypto";

/** It is random so that no message can contain it. */
const MARK = randomUUID();
const MARKED_INTEGER = new RegExp(`"${MARK}(-?\\d+)"`, "g");
/** An escape, a quote or a number. */
const TOKEN = /\\.|"|-?\d[\d.eE+-]*/g;

/** Like `JSON.stringify`, but writes a `bigint` as a number. */
export function stringify(value: unknown): string | undefined {
  const text: string | undefined = JSON.stringify(value, markInteger);
  return text?.includes(MARK) ? text.replace(MARKED_INTEGER, "$1") : text;
}

function markInteger(_: string, item: unknown): unknown {
  return typeof item === "bigint" ? `${MARK}${item}` : item;
}

/** Like `JSON.parse`, but returns a `bigint` for an integer that a `number` may round. */
export function parse(text: string): unknown {
  const value: unknown = JSON.parse(text);
  if (!/\d{16}/.test(text)) return value;
  let isInString = false;
  const marked = text.replace(TOKEN, (token) => {
    if (token === '"') isInString = !isInString;
    const isLarge = !isInString && /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token));
    return isLarge ? `"${MARK}${token}"` : token;
  });
  return JSON.parse(marked, (_, item: unknown) =>
    typeof item === "string" && item.startsWith(MARK) ? BigInt(item.slice(MARK.length)) : item,
  );
}
