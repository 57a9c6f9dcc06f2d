"""Stores an event in the transaction that causes it. `relay.py` publishes it afterwards."""

import uuid

from psycopg import AsyncConnection

import rsc


async def add(db: AsyncConnection, stream: str, key: str, event: object) -> None:
    """Write or lock the key's own row first, so that its events stay in order."""
    # An event that cannot be encoded fails this transaction, and never reaches the relay.
    data = rsc.Message(key, event).text("data")
    await db.execute(
        "INSERT INTO outbox (event_id, stream, event_key, data) VALUES (%s, %s, %s, %s)",
        (uuid.uuid4(), stream, key, data),
    )
