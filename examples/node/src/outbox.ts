// Stores an event in the transaction that causes it. The `Relay` publishes it afterwards.

import { randomUUID } from "node:crypto";
import type { PoolClient } from "pg";
import { encodeData } from "redis-stream-coordinator";

/** Write or lock the key's own row first, so that its events stay in order. */
export async function add(db: PoolClient, stream: string, key: string, event: unknown): Promise<void> {
  // An event that cannot be encoded fails this transaction, and never reaches the relay.
  const data = encodeData(event);
  const insert = "INSERT INTO outbox (event_id, stream, event_key, data) VALUES ($1, $2, $3, $4)";
  await db.query(insert, [randomUUID(), stream, key, data]);
}
