// Stores events for `rsc relay` to publish, and lets handlers recognize their repeats.

import { randomUUID } from "node:crypto";
import { context, propagation } from "@opentelemetry/api";
import type { PoolClient } from "pg";
import { encodeData, type Message } from "redis-stream-coordinator";

/** Write or lock the key's own row first, so that its events stay in order. */
export async function add(db: PoolClient, stream: string, key: string, event: unknown): Promise<void> {
  // An event that cannot be encoded fails this transaction, and never reaches the relay.
  const data = encodeData(event);
  await db.query(
    `INSERT INTO outbox (event_id, stream, event_key, data, headers)
     VALUES ($1, $2, $3, $4, $5)`,
    [randomUUID(), stream, key, data, traceHeaders()],
  );
}

/** Returns the current trace, if there is one, for the handler to continue. */
function traceHeaders(): string {
  const carrier: Record<string, string> = {};
  propagation.inject(context.active(), carrier);
  return JSON.stringify({ traceparent: carrier.traceparent, tracestate: carrier.tracestate });
}

/** Returns false for a repeat. Call it in the transaction of the handler's work. */
export async function markHandled(
  db: PoolClient,
  stream: string,
  group: string,
  message: Message,
): Promise<boolean> {
  const inserted = await db.query(
    `INSERT INTO handled_events (stream, group_name, event_id) VALUES ($1, $2, $3)
     ON CONFLICT DO NOTHING`,
    [stream, group, message.text("event_id")],
  );
  return inserted.rowCount === 1;
}
