// Writes and reads the frames of docs/internals/child-process.md.

import type { Bytes, Delivery, Outgoing } from "./message.js";
import type { Published } from "./producer.js";

export const Kind = { json: 0, call: 1, done: 2, publish: 3, published: 4, deadLetters: 5 } as const;

const HEADER_BYTES = 5;
const U32_BYTES = 4;
const U32_RANGE = 2 ** 32;
/** The length that stands for a missing value. */
const ABSENT = U32_RANGE - 1;
const RESULT_FAILED = 1;
/** Up to this length, a loop copies ASCII faster than a call into the runtime does. */
const SHORT_TEXT = 32;
/** Up to this length, decoding a value in vain costs less than copying it first. */
const SHORT_VALUE = 1_024;
const MAX_ASCII = 0x7f;

export interface Failure {
  class: string;
  message: string;
  isRetryable: boolean;
}

/** The answer to a publish. */
export interface PublishReply {
  failureCount: number;
  results: (Published | Failure)[];
}

export interface TraceContext {
  traceparent?: string;
  tracestate?: string;
}

/** Appends values to a buffer that grows. */
class Writer {
  #buffer = Buffer.allocUnsafe(256);
  #length = 0;

  get written(): Buffer {
    return this.#buffer.subarray(0, this.#length);
  }

  header(kind: number, bodyBytes: number): void {
    this.u32(bodyBytes);
    this.#reserve(1);
    this.#buffer[this.#length++] = kind;
  }

  u32(number: number): void {
    this.#reserve(U32_BYTES);
    this.#length = this.#buffer.writeUInt32LE(number >>> 0, this.#length);
  }

  u64(number: number): void {
    this.u32(number % U32_RANGE);
    this.u32(Math.floor(number / U32_RANGE));
  }

  bytes(value: Bytes): void {
    if (typeof value === "string" && value.length <= SHORT_TEXT && this.#tryAscii(value)) return;
    const length = Buffer.byteLength(value);
    this.u32(length);
    this.#reserve(length);
    if (typeof value === "string") this.#buffer.write(value, this.#length, length);
    else this.#buffer.set(value, this.#length);
    this.#length += length;
  }

  optional(value: Bytes | undefined): void {
    if (value === undefined) this.u32(ABSENT);
    else this.bytes(value);
  }

  /** Returns `false`, and appends nothing, if the text is not ASCII. */
  #tryAscii(text: string): boolean {
    this.#reserve(U32_BYTES + text.length);
    const buffer = this.#buffer;
    const start = this.#length + U32_BYTES;
    for (let index = 0; index < text.length; index++) {
      const code = text.charCodeAt(index);
      if (code > MAX_ASCII) return false;
      buffer[start + index] = code;
    }
    this.u32(text.length);
    this.#length += text.length;
    return true;
  }

  #reserve(bytes: number): void {
    if (this.#length + bytes <= this.#buffer.length) return;
    const larger = Buffer.allocUnsafe(Math.max(this.#length + bytes, 2 * this.#buffer.length));
    this.#buffer.copy(larger, 0, 0, this.#length);
    this.#buffer = larger;
  }
}

export function jsonFrame(value: object): Buffer {
  const body = Buffer.from(JSON.stringify(value));
  const writer = new Writer();
  writer.header(Kind.json, body.length);
  return Buffer.concat([writer.written, body]);
}

/** Returns a frame for each call that has succeeded. */
export function doneFrames(calls: number[]): Buffer {
  const writer = new Writer();
  for (const call of calls) {
    writer.header(Kind.done, 2 * U32_BYTES);
    writer.u64(call);
  }
  return writer.written;
}

/** The messages of one call of a producer. It copies each, so later changes to their bytes have no effect. */
export class PublishCall {
  readonly #messages = new Writer();
  #count = 0;

  get count(): number {
    return this.#count;
  }

  add({ key, fields }: Outgoing): void {
    const writer = this.#messages;
    writer.bytes(key);
    writer.u32(fields.length);
    for (const [name, value] of fields) {
      writer.bytes(name);
      writer.bytes(value);
    }
    this.#count += 1;
  }

  /** Returns the parts of its frame. `seen` is the producer's last failure count from before the call. */
  toFrame(id: number, client: number, seen: number, { traceparent, tracestate }: TraceContext): Buffer[] {
    const start = new Writer();
    start.u64(id);
    start.u64(client);
    start.u64(seen);
    // Calls are sent in their order, so all later ones have seen as much.
    start.u64(seen);
    start.optional(traceparent);
    start.optional(tracestate);
    start.u32(this.#count);
    const messages = this.#messages.written;
    const header = new Writer();
    header.header(Kind.publish, start.written.length + messages.length);
    return [header.written, start.written, messages];
  }
}

/** Reads the values of one frame. Each is a copy, so a message that the application keeps holds no other. */
export class Frame {
  readonly kind: number;
  readonly #buffer: Buffer;
  readonly #end: number;
  #position: number;

  constructor(kind: number, buffer: Buffer, start: number, end: number) {
    this.kind = kind;
    this.#buffer = buffer;
    this.#position = start;
    this.#end = end;
  }

  json(): unknown {
    return JSON.parse(this.#buffer.toString("utf8", this.#position, this.#end));
  }

  /** It is exact for all but `startBy`. */
  i64(): number {
    return this.#u32() + (this.#u32() | 0) * U32_RANGE;
  }

  deliveries(): Delivery[] {
    return this.#list(() => ({
      id: this.#text(),
      shard: this.#u32(),
      deliveryCount: this.i64(),
      fencingToken: this.#fencingToken(),
      key: this.#isAbsent() ? null : this.#bytes(),
      lastError: this.#optionalText(),
      traceparent: this.#optionalText(),
      tracestate: this.#optionalText(),
      fields: this.#list(() => [this.#text(), this.#bytes()]),
    }));
  }

  publishReply(): PublishReply {
    return { failureCount: this.i64(), results: this.#results() };
  }

  #results(): (Published | Failure)[] {
    const streamKeys: string[] = [];
    return this.#list(() => {
      if (this.#buffer[this.#position++] === RESULT_FAILED) return JSON.parse(this.#text()) as Failure;
      const id = this.#text();
      const shard = this.#u32();
      if (!this.#isAbsent()) streamKeys[shard] = this.#text();
      return { shard, streamKey: streamKeys[shard]!, id, entryId: entryIdOf(id) };
    });
  }

  #list<Item>(readItem: () => Item): Item[] {
    const items = [];
    for (let left = this.#u32(); left > 0; left--) items.push(readItem());
    return items;
  }

  #u32(): number {
    this.#position += U32_BYTES;
    return this.#buffer.readUInt32LE(this.#position - U32_BYTES);
  }

  #fencingToken(): number | null {
    const token = this.i64();
    return token < 0 ? null : token;
  }

  /** Skips an optional value if it is missing. */
  #isAbsent(): boolean {
    const isAbsent = this.#buffer.readUInt32LE(this.#position) === ABSENT;
    if (isAbsent) this.#position += U32_BYTES;
    return isAbsent;
  }

  #text(): string {
    const length = this.#u32();
    this.#position += length;
    return this.#buffer.toString("utf8", this.#position - length, this.#position);
  }

  #optionalText(): string | null {
    return this.#isAbsent() ? null : this.#text();
  }

  /** Returns a string only if that loses nothing. */
  #bytes(): Bytes {
    const length = this.#u32();
    const start = this.#position;
    this.#position += length;
    if (length <= SHORT_VALUE) {
      const text = this.#buffer.toString("utf8", start, this.#position);
      if (!text.includes("\uFFFD")) return text;
    }
    return Buffer.from(this.#buffer.subarray(start, this.#position));
  }
}

export function entryIdOf(messageId: string): string {
  return messageId.slice(0, messageId.indexOf("@"));
}

/** Splits the child's output. It passes the greeting on as a JSON frame. */
export class FrameSplitter {
  readonly #onFrame: (frame: Frame) => void;
  #hasGreeting = false;
  /** The start of the next frame. The chunks are joined only once it is complete. */
  #chunks: Buffer[] = [];
  #missingBytes = 0;

  constructor(onFrame: (frame: Frame) => void) {
    this.#onFrame = onFrame;
  }

  add(chunk: Buffer): void {
    this.#chunks.push(chunk);
    this.#missingBytes -= chunk.length;
    if (this.#missingBytes > 0) return;
    const buffer = this.#chunks.length === 1 ? chunk : Buffer.concat(this.#chunks);
    let start = 0;
    if (!this.#hasGreeting) {
      start = buffer.indexOf("\n") + 1;
      if (start === 0) return;
      this.#hasGreeting = true;
      this.#onFrame(new Frame(Kind.json, buffer, 0, start));
    }
    let end = endOfFrame(buffer, start);
    while (end <= buffer.length) {
      this.#onFrame(new Frame(buffer[start + U32_BYTES]!, buffer, start + HEADER_BYTES, end));
      start = end;
      end = endOfFrame(buffer, start);
    }
    this.#chunks = start < buffer.length ? [buffer.subarray(start)] : [];
    this.#missingBytes = end - buffer.length;
  }
}

/** Returns the end of the header instead while that is incomplete. */
function endOfFrame(buffer: Buffer, start: number): number {
  const bodyStart = start + HEADER_BYTES;
  return bodyStart > buffer.length ? bodyStart : bodyStart + buffer.readUInt32LE(start);
}
