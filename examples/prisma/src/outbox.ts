// Stores events for `rsc relay` to publish, and lets handlers recognize their repeats.

import { context, propagation } from "@opentelemetry/api";
import { PrismaPg } from "@prisma/adapter-pg";
import { encodeData, type Message } from "redis-stream-coordinator";

import { type Prisma, PrismaClient } from "./generated/client.js";

type Db = Prisma.TransactionClient;

export const prisma = new PrismaClient({
  // Each of the 16 handlers needs a connection. The requests share the rest.
  adapter: new PrismaPg({ connectionString: process.env.DATABASE_URL, max: 24, query_timeout: 10_000 }),
});

/** Commits if `work` returns, and rolls back if it throws. */
export async function transaction(work: (db: Db) => Promise<void>): Promise<void> {
  await prisma.$transaction(async (db) => {
    // This frees the locks of a frozen process.
    await db.$executeRaw`SET LOCAL idle_in_transaction_session_timeout = '5s'`;
    await work(db);
    // After an error that `work` has caught, this fails. The commit would roll back silently.
    await db.$executeRaw`SELECT 1`;
  });
}

/** Write or lock the key's own row first, so that its events stay in order. */
export async function add(db: Db, stream: string, key: string, event: unknown): Promise<void> {
  await db.$executeRaw`
    INSERT INTO outbox (event_id, stream, event_key, data, headers)
    VALUES (gen_random_uuid(), ${stream}, ${key}, ${encodeData(event)}, ${traceHeaders()}::jsonb)`;
}

/** Returns the current trace, if there is one, for the handler to continue. */
function traceHeaders(): string {
  const carrier: Record<string, string> = {};
  propagation.inject(context.active(), carrier);
  return JSON.stringify({ traceparent: carrier.traceparent, tracestate: carrier.tracestate });
}

/** Returns false for a repeat. Call it in the transaction of the handler's work. */
export async function markHandled(db: Db, stream: string, group: string, message: Message): Promise<boolean> {
  const inserted = await db.$executeRaw`
    INSERT INTO handled_events (stream, group_name, event_id)
    VALUES (${stream}, ${group}, ${message.text("event_id")}::uuid)
    ON CONFLICT DO NOTHING`;
  return inserted === 1;
}
