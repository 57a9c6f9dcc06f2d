// Converts messages to and from the JSON of docs/reference/sidecar.openapi.json.

import { DecodeError, InvalidMessageError } from "./errors.js";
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
  message: {
    id: string;
    entryId: string;
    key: string | null;
    keyBase64?: string;
    shard: number;
    deliveries: number;
    fencingToken: number | null;
    fields: Record<string, string>;
    binaryFields: Record<string, string>;
  };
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
  readonly #raw: Delivery["message"];
  readonly #call: SignalSource;
  #keyBytes: Uint8Array | undefined;
  #publishedAt: Date | undefined;

  constructor(delivery: Delivery, call: SignalSource) {
    const raw = delivery.message;
    this.#raw = raw;
    this.#call = call;
    this.key = raw.key ?? this.keyBytes?.toString() ?? "";
    this.id = raw.id;
    this.entryId = raw.entryId;
    this.shard = raw.shard;
    this.deliveryCount = raw.deliveries;
    this.fencingToken = raw.fencingToken;
    this.lastError = delivery.lastError;
    this.traceparent = delivery.traceparent;
    this.tracestate = delivery.tracestate;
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
    const { key, keyBase64 } = this.#raw;
    if (keyBase64 !== undefined) this.#keyBytes ??= Buffer.from(keyBase64, "base64");
    else if (key !== null) this.#keyBytes ??= Buffer.from(key);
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
    const { fields, binaryFields } = this.#raw;
    return Object.fromEntries([...toBytes(fields, "utf8"), ...toBytes(binaryFields, "base64")]);
  }

  /** It is no method, so that a handler can destructure it. */
  readonly text = (name: string): string => {
    const { fields, binaryFields } = this.#raw;
    if (Object.hasOwn(fields, name)) return fields[name]!;
    const problem = Object.hasOwn(binaryFields, name) ? "is not UTF-8" : "is missing";
    throw new DecodeError(`the field "${name}" of message ${this.id} ${problem}`);
  };
}

function toBytes(fields: Record<string, string>, encoding: "utf8" | "base64") {
  return Object.entries(fields).map(([name, value]) => [name, Buffer.from(value, encoding)] as const);
}

/** A key or the value of a field, as the sidecar expects it. */
export type Bytes = string | { base64: string };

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

/** Returns the key and the fields that a delivery of this content has. */
export function encodeAsDelivered(content: Content) {
  const { key, fields } = encode(content);
  const textFields: Record<string, string> = Object.create(null);
  const binaryFields: Record<string, string> = Object.create(null);
  for (const [name, value] of fields) {
    if (typeof value === "string") textFields[name] = value;
    else binaryFields[name] = value.base64;
  }
  const keys = typeof key === "string" ? { key } : { key: null, keyBase64: key.base64 };
  return { ...keys, fields: textFields, binaryFields };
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
  if (ArrayBuffer.isView(value)) return { base64: toBase64(value) };
  throw new TypeError(`the field "${name}" must be a string or bytes`);
}

export function encodeKey(key: Key): Bytes {
  if (typeof key === "string" || typeof key === "bigint" || Number.isSafeInteger(key)) return `${key}`;
  if (ArrayBuffer.isView(key)) return { base64: toBase64(key) };
  throw new TypeError("key must be a string, an integer or bytes");
}

function toBase64(bytes: Uint8Array): string {
  return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength).toString("base64");
}
