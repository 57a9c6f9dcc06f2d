// JSON that loses no data, with exact integers of any size, which other languages read and write too.

import { Stream } from "node:stream";
import { types } from "node:util";

import { hasMethod, workOf } from "./unfinished.js";

/** Deeper data may have a cycle, which `JSON.stringify` reports. */
const MAX_PLAIN_DEPTH = 32;
const NOT_FINITE = "a number that is not finite";

type Holder = Record<string, unknown>;

/** A value within the data: `item` is what `holder[name]` gives after any `toJSON`. */
interface Place {
  holder: Holder;
  name: string;
  item: unknown;
}

/**
 * Like `JSON.stringify`, but writes a `bigint` as a number, and a `Uint8Array` as it writes a `Buffer`.
 *
 * Throws a `TypeError` that names the first property whose value JSON would lose.
 */
export function stringify(data: unknown): string | undefined {
  // A replacer slows down `JSON.stringify` by half, and most data needs none.
  if (isPlain(data, MAX_PLAIN_DEPTH)) return JSON.stringify(data);
  const objects: Place[] = [];
  function replace(this: Holder, name: string, item: unknown): unknown {
    if (isPlainPrimitive(item)) return item;
    if (typeof item === "bigint") return JSON.rawJSON(item.toString());
    if (types.isUint8Array(item)) return Buffer.from(item).toJSON();
    const place = { holder: this, name, item };
    const kind = lostKindAt(place);
    if (kind) throw new TypeError(`${pathOf(place, objects)} is ${kind}, which JSON cannot store`);
    if (typeof item === "object") objects.push(place);
    return item;
  }
  return JSON.stringify(data, replace);
}

/** Returns whether `value` certainly has nothing to replace or to refuse. It calls no `toJSON`. */
function isPlain(value: unknown, depth: number): boolean {
  if (value === null || isPlainPrimitive(value)) return true;
  if (typeof value !== "object" || depth === 0) return false;
  if (value.constructor === Date) return !Number.isNaN((value as Date).getTime());
  if ("toJSON" in value || ArrayBuffer.isView(value)) return false;
  if (Array.isArray(value)) return value.every((item) => isPlain(item, depth - 1));
  const names = Object.keys(value);
  // A literal with methods fails below, so only an empty one needs the costlier check.
  const isFilledLiteral = value.constructor === Object && names.length > 0;
  if (!isFilledLiteral && lostKindOf(value)) return false;
  return names.every((name) => isPlain((value as Holder)[name], depth - 1));
}

function isPlainPrimitive(value: unknown): boolean {
  return (
    typeof value === "string" || typeof value === "boolean" || value === undefined || Number.isFinite(value)
  );
}

function lostKindAt({ holder, name, item }: Place): string | undefined {
  if (typeof item === "number") return NOT_FINITE;
  if (typeof item === "symbol") return "a symbol";
  // A function in an object is a method, which is no part of its data.
  if (typeof item === "function") return Array.isArray(holder) ? "a function" : undefined;
  if (typeof item !== "object") return undefined;
  // The `toJSON` of an invalid date hides that it has no value, and so does that of Bluebird's promises.
  const original = holder[name];
  if (item === null) return original !== null && types.isDate(original) ? "an invalid Date" : undefined;
  if (original !== item && hasMethod(Object(original), "then")) return "a promise";
  return lostKindOf(item);
}

/** Names the kind of an object whose content is not in its enumerable properties, such as `"an Error"`. */
export function lostKindOf(item: object): string | undefined {
  if (Array.isArray(item)) return undefined;
  const tag = Object.prototype.toString.call(item);
  const isTagged = tag !== "[object Object]";
  const isIterable = Symbol.iterator in item || Symbol.asyncIterator in item;
  // Most objects end here, because the other checks would slow down publishing.
  if (!isTagged && !isIterable && !("then" in item) && !("subscribe" in item)) return undefined;
  const work = workOf(item);
  if (work) return work.name;
  if (item instanceof Stream) return "a stream";
  if (!isTagged) return isIterable && Object.keys(item).length === 0 ? "an iterable" : undefined;
  if (Error.isError(item)) return "an Error";
  if (types.isNumberObject(item)) return Number.isFinite(+item) ? undefined : NOT_FINITE;
  if (types.isStringObject(item) || types.isBooleanObject(item)) return undefined;
  // Built-in classes have a tag, and keep their content to themselves, as `RegExp` and `Headers` do.
  const isCollection = types.isMap(item) || types.isSet(item) || ArrayBuffer.isView(item);
  const isLost = isCollection || Object.keys(item).length === 0;
  return isLost ? `an instance of ${tag.slice("[object ".length, -1)}` : undefined;
}

/** Returns a path such as `data.items[2].price`. `objects` has those that were visited before `place`. */
function pathOf(place: Place, objects: Place[]): string {
  let path = "";
  let current = place;
  for (const object of objects.toReversed()) {
    if (object.item !== current.holder) continue;
    path = (Array.isArray(current.holder) ? `[${current.name}]` : `.${current.name}`) + path;
    current = object;
  }
  return `data${path}`;
}

/** Like `JSON.parse`, but returns a `bigint` for an integer that a `number` may round. */
export function parse(text: string): unknown {
  // A reviver is slow, and only an integer of 16 digits or more needs one.
  if (!/\d{16}/.test(text)) return JSON.parse(text);
  return JSON.parse(text, (_, item: unknown, { source }: { source?: string }) => {
    const mayBeRounded = typeof item === "number" && !Number.isSafeInteger(item);
    return mayBeRounded && source && /^-?\d+$/.test(source) ? BigInt(source) : item;
  });
}
