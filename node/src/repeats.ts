// Calls a handler again with messages that it has handled, for `repeat` in the test helpers.

import { Declined, RscError } from "./errors.js";
import { decode, encode, type Message } from "./message.js";

/** How many of a key's earlier messages are repeated with a new one. */
const EARLIER_MESSAGES = 2;

interface Handled<T> {
  message: Message<T>;
  deliveryCount: number;
}

/**
 * Delivers a key's latest messages again after each success.
 *
 * For the messages A, B and C, the calls are A, A, B, A, B, C, A, B, C. That is what a consumer does if it
 * crashes after each new message, before any acknowledgement has reached Redis.
 */
export class Repeater<T> {
  /** The first failure of a repeat. Throwing it would blame the new message for an earlier one. */
  error: RscError | undefined;
  /** By key, or by shard for messages without one. No two calls have the same key at once. */
  readonly #latest = new Map<string | number, Handled<T>[]>();

  /** Passes the repeats that follow `messages` to `handler`, in lists of up to `maxMessages`. */
  async repeat(messages: Message<T>[], maxMessages: number, handler: (messages: Message<T>[]) => unknown) {
    try {
      for (const key of new Set(messages.map(keyOf))) {
        const copies = this.#nextRun(key, messages);
        while (copies.length > 0) await handler(copies.splice(0, maxMessages));
      }
    } catch (cause) {
      if (cause instanceof Declined) throw cause;
      const summary = `the handler failed for a message that it had already handled: ${String(cause)}`;
      this.error ??= new RscError(summary, { cause });
    }
  }

  #nextRun(key: string | number, messages: Message<T>[]): Message<T>[] {
    const added = messages.filter((message) => keyOf(message) === key);
    // A message comes again if one of its repeats was declined.
    const isEarlier = ({ message }: Handled<T>) => !added.some(({ id }) => id === message.id);
    const earlier = (this.#latest.get(key) ?? []).filter(isEarlier);
    const run = [...earlier, ...added.map((message) => ({ message, deliveryCount: message.deliveryCount }))];
    this.#latest.set(key, run.slice(-EARLIER_MESSAGES));
    return run.map((handled) => nextDelivery(handled, added[0]!.signal));
  }
}

function keyOf({ keyBytes, shard }: Message<unknown>): string | number {
  return keyBytes === null ? shard : Buffer.from(keyBytes).toString("base64");
}

/** Returns a new message, because the handler may have changed the data of the last one. */
function nextDelivery<T>(handled: Handled<T>, signal: AbortSignal): Message<T> {
  handled.deliveryCount += 1;
  const { keyBytes, id, shard, fencingToken, traceparent, tracestate } = handled.message;
  const { key, fields } = encode({ key: keyBytes ?? "", fields: handled.message.fields });
  const properties = {
    id,
    shard,
    deliveryCount: handled.deliveryCount,
    fencingToken,
    traceparent,
    tracestate,
  };
  return decode<T>({ ...properties, key: keyBytes && key, fields, lastError: null }, { signal });
}
