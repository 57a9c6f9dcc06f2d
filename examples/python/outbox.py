"""Stores events for `rsc relay` to publish, and lets handlers recognize their repeats."""

import uuid

from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from psycopg import AsyncConnection
from psycopg.types.json import Jsonb

import rsc


async def add(db: AsyncConnection, stream: str, key: str, event: object) -> None:
    """Write or lock the key's own row first, so that its events stay in order."""
    # An event that cannot be encoded fails this transaction, and never reaches the relay.
    data = rsc.Message(key, event).text("data")
    # The handler continues the current trace, if there is one.
    headers: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(headers)
    await db.execute(
        """
        INSERT INTO outbox (event_id, stream, event_key, data, headers)
        VALUES (%s, %s, %s, %s, %s)
        """,
        (uuid.uuid4(), stream, key, data, Jsonb(headers)),
    )


async def mark_handled(db: AsyncConnection, stream: str, group: str, message: rsc.Message) -> bool:
    """Returns false for a repeat. Call it in the transaction of the handler's work."""
    inserted = await db.execute(
        """
        INSERT INTO handled_events (stream, group_name, event_id) VALUES (%s, %s, %s)
        ON CONFLICT DO NOTHING
        """,
        (stream, group, message.text("event_id")),
    )
    return inserted.rowcount == 1
