// Converts the messages of an application to and from those of the sidecar.

import { isUtf8 } from "node:buffer";

import { DecodeError, InvalidMessageError } from "./errors.js";
import { entryIdOf } from "./frames.js";
import * as json from "./json.js";

/** Messages with the same key stay in order. An integer stands for its digits. */
export type Key = string | number | bigint | Uint8Array;

/** The raw fields of a message. Strings are stored as UTF-8. */
export type Fields = Readonly<Record<string, string | Uint8Array>>;

/** A message to publish. It needs `data`, `fields` or both. */
export interface Content<T = unknown> {
  key: Key;
  /**
   * Is stored as JSON in the field `data`. A `bigint` becomes an exact number. As in `JSON.stringify`, `toJSON`
   * is called, methods and `undefined` properties are omitted, and `undefined` in an array becomes `null`.
   *
   * A value that JSON would lose causes a `TypeError`, such as a promise, `Map`, `Set`, `Error` or `NaN`.
   */
  data?: T;
  fields?: Fields;
}

/** A message that a handler receives. */
export interface Message<T = unknown> {
  /** The key as UTF-8 text. It is empty if the message has none. */
  readonly key: string;
  /** The exact key, or `null` if the message has none. */
  readonly keyBytes: Uint8Array | null;
  /**
   * The JSON in the field `data`, which is not checked against `T`. An integer beyond
   * `Number.MAX_SAFE_INTEGER` is a `bigint`. Reading this throws `DecodeError` if there is no valid JSON.
   */
  readonly data: T;
  /**
   * Aborts at `handlerTimeout`, and when the shard is lost. The handler's result then no longer counts, and
   * its key waits until it returns.
   *
   * It also aborts, with an `AbortError`, when `Group.skip` cancels the call.
   */
  readonly signal: AbortSignal;
  /**
   * Identifies the message in its stream: `<entry ID>@<shard>`, such as `1796000000000-0@3`. A retry or a
   * replay keeps it. A second publish or a redrive gets a new one.
   */
  readonly id: string;
  /** The ID that Redis and the log use, such as `1796000000000-0`. Other shards can have the same one. */
  readonly entryId: string;
  /**
   * When Redis stored the message, which is the time in `entryId`. A redriven message has the time of its
   * redrive, so a handler that gives up on old messages handles it. A dead letter has the time of the message
   * that failed.
   */
  readonly publishedAt: Date;
  readonly shard: number;
  /** The number of deliveries, including this one. */
  readonly deliveryCount: number;
  /** A former owner of the key always has a lower one. */
  readonly fencingToken: number | null;
  /** The error of the previous attempt. */
  readonly lastError: string | null;
  /** The W3C trace context of the publish. */
  readonly traceparent: string | null;
  readonly tracestate: string | null;
  /** All raw fields, including `data`. */
  readonly fields: Readonly<Record<string, Uint8Array>>;
  /** Returns a field as text. Throws `DecodeError` if it is missing or is not UTF-8. */
  text(name: string): string;
}

/** A message as the sidecar sends it. */
export interface Delivery {
  id: string;
  shard: number;
  deliveryCount: number;
  fencingToken: number | null;
  key: Bytes | null;
  /** If a name is repeated, its last value counts. */
  fields: Outgoing["fields"];
  lastError: string | null;
  traceparent: string | null;
  tracestate: string | null;
}

/** Provides a message's signal. It is read only when the handler asks for it. */
export interface SignalSource {
  readonly signal: AbortSignal;
}

export function decode<T>(delivery: Delivery, call: SignalSource): Message<T> {
  return new ReceivedMessage<T>(delivery, call);
}

/** Computes on demand the properties that are costly, and that few handlers read. */
class ReceivedMessage<T> implements Message<T> {
  /** Each message gets these as its own properties, or `{ ...message }` would leave them out. */
  static readonly #getters = ["keyBytes", "signal", "publishedAt", "fields"].map((name) => {
    const { get } = Object.getOwnPropertyDescriptor(this.prototype, name)!;
    return { name, descriptor: { get, enumerable: true, configurable: true } };
  });

  readonly key: string;
  readonly data!: T;
  readonly id: string;
  readonly entryId: string;
  readonly shard: number;
  readonly deliveryCount: number;
  readonly fencingToken: number | null;
  readonly lastError: string | null;
  readonly traceparent: string | null;
  readonly tracestate: string | null;
  readonly #raw: Delivery;
  readonly #call: SignalSource;
  #keyBytes: Uint8Array | undefined;
  #publishedAt: Date | undefined;

  constructor(raw: Delivery, call: SignalSource) {
    this.#raw = raw;
    this.#call = call;
    this.key = raw.key?.toString() ?? "";
    this.id = raw.id;
    this.entryId = entryIdOf(raw.id);
    this.shard = raw.shard;
    this.deliveryCount = raw.deliveryCount;
    this.fencingToken = raw.fencingToken;
    this.lastError = raw.lastError;
    this.traceparent = raw.traceparent;
    this.tracestate = raw.tracestate;
    for (const { name, descriptor } of ReceivedMessage.#getters)
      Object.defineProperty(this, name, descriptor);
    try {
      this.data = json.parse(this.text("data")) as T;
    } catch (error) {
      // The parser's error quotes the data, which must not reach the log.
      const invalid = `the field "data" of message ${raw.id} is not valid JSON`;
      const get = () => {
        throw new DecodeError(error instanceof DecodeError ? error.message : invalid);
      };
      Object.defineProperty(this, "data", { get, enumerable: false });
    }
  }

  get keyBytes(): Uint8Array | null {
    const { key } = this.#raw;
    if (key !== null) this.#keyBytes ??= Buffer.from(key);
    return this.#keyBytes ?? null;
  }

  get signal(): AbortSignal {
    return this.#call.signal;
  }

  get publishedAt(): Date {
    this.#publishedAt ??= new Date(Number.parseInt(this.entryId));
    return this.#publishedAt;
  }

  get fields(): Record<string, Uint8Array> {
    return Object.fromEntries(this.#raw.fields.map(([name, value]) => [name, Buffer.from(value)]));
  }

  /** It is no method, so that a handler can destructure it. */
  readonly text = (name: string): string => {
    const value = this.#raw.fields.findLast((field) => field[0] === name)?.[1];
    if (typeof value === "string") return value;
    if (value && isUtf8(value)) return value.toString();
    const problem = value ? "is not UTF-8" : "is missing";
    throw new DecodeError(`the field "${name}" of message ${this.id} ${problem}`);
  };
}

/** A key or the value of a field. A string stands for its UTF-8. */
export type Bytes = string | Buffer;

/** A message as the sidecar expects it. */
export interface Outgoing {
  key: Bytes;
  fields: [name: string, value: Bytes][];
}

/** Throws `TypeError` for a value of the wrong type. */
export function encode({ key, data, fields }: Content): Outgoing {
  const encoded: Outgoing["fields"] = data === undefined ? [] : [["data", encodeData(data)]];
  if (fields) {
    if (typeof fields !== "object" || Array.isArray(fields) || json.lostKindOf(fields)) {
      throw new TypeError("fields must be an object with a property for each field");
    }
    if (data !== undefined && Object.hasOwn(fields, "data")) {
      throw new InvalidMessageError('pass either data or a field named "data", not both');
    }
    for (const [name, value] of Object.entries(fields)) encoded.push([name, encodeField(name, value)]);
  }
  return { key: encodeKey(key), fields: encoded };
}

/**
 * Returns the text that `publish` would store in the field `data`, and throws where `publish` would.
 *
 * Use it for an outbox, and publish the text later as `fields: { data: text }`.
 */
export function encodeData(data: unknown): string {
  const document = ArrayBuffer.isView(data) ? undefined : json.stringify(data);
  if (document === undefined) throw new TypeError("data must be a JSON value; pass bytes in fields");
  return document;
}

function encodeField(name: string, value: string | Uint8Array): Bytes {
  if (typeof value === "string") return value;
  if (ArrayBuffer.isView(value)) return asBuffer(value);
  throw new TypeError(`the field "${name}" must be a string or bytes`);
}

export function encodeKey(key: Key): Bytes {
  if (typeof key === "string" || typeof key === "bigint" || Number.isSafeInteger(key)) return `${key}`;
  if (ArrayBuffer.isView(key)) return asBuffer(key);
  throw new TypeError("key must be a string, an integer or bytes");
}

function asBuffer(bytes: Uint8Array): Buffer {
  return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength);
}
