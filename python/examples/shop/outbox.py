"""A transactional outbox whose events take effect once, and in order within a stream and key.

Rule 1 is `add`, rule 2 is `relay` and rule 3 is `mark_applied`. The README explains them.
"""

import asyncio
import logging
import zlib
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from psycopg import AsyncConnection, DatabaseError
from psycopg.rows import class_row
from psycopg_pool import AsyncConnectionPool
from pydantic import BaseModel

import rsc

BATCH_SIZE = 500
POLL_SECONDS = 0.1
RETRY_SECONDS = 1

# The first row of each key after a given key. Each step is one index lookup, whereas DISTINCT ON
# would read the whole backlog for every batch.
FIRST_ROWS = """
WITH RECURSIVE first_rows AS (
    (
        SELECT id, key, event FROM outbox
        WHERE stream = %(stream)s AND key > %(after_key)s ORDER BY key, id LIMIT 1
    )
    UNION ALL
    SELECT following.* FROM first_rows, LATERAL (
        SELECT id, key, event FROM outbox
        WHERE stream = %(stream)s AND key > first_rows.key ORDER BY key, id LIMIT 1
    ) AS following
)
SELECT id, key, event FROM first_rows LIMIT %(limit)s
"""

logger = logging.getLogger(__name__)

Event = TypeVar("Event")


class Envelope(BaseModel, Generic[Event]):
    """The data of a message."""

    outbox_id: int
    event: Event


@dataclass
class Row:
    id: int
    key: str
    event: Any


async def add(db: AsyncConnection, stream: str, key: str, event: BaseModel) -> None:
    """Stores an event, which is published if the transaction commits.

    The transaction must already have locked the row of the entity that `key` names. Otherwise, a
    lower ID could commit after a higher one, and the handler would ignore it.
    """
    if not key:
        raise ValueError("the key of an outbox event is empty")
    await db.execute(
        "INSERT INTO outbox (stream, key, event) VALUES (%s, %s, %s)",
        (stream, key, event.model_dump_json()),
    )


async def relay(
    pool: AsyncConnectionPool, producer: rsc.AsyncProducer, stream: str, stopping: asyncio.Event
) -> None:
    """Publishes a stream's events until `stopping` is set. Any number of processes can run it."""
    after_key = ""
    while not stopping.is_set():
        try:
            async with pool.connection() as db:
                rows = await _lock_and_read(db, stream, after_key)
                published = await _publish(producer, stream, rows)
                if published:
                    await db.execute("DELETE FROM outbox WHERE id = ANY(%s)", (published,))
        except DatabaseError as error:
            logger.warning("failed to relay events: stream=%s error=%s", stream, error)
            await asyncio.sleep(RETRY_SECONDS)
            continue
        # Keys take turns, so that busy or failing ones cannot fill every batch.
        after_key = rows[-1].key if len(rows) == BATCH_SIZE else ""
        if not published:
            await asyncio.sleep(RETRY_SECONDS if rows else POLL_SECONDS)


async def _lock_and_read(db: AsyncConnection, stream: str, after_key: str) -> list[Row]:
    """Returns the next batch, or nothing while another relay is publishing the stream."""
    # The lock ends with the transaction, so a relay that has lost it cannot delete anything.
    lock_id = zlib.crc32(f"outbox:{stream}".encode())
    lock = await db.execute("SELECT pg_try_advisory_xact_lock(%s)", (lock_id,))
    if await lock.fetchone() != (True,):
        return []
    async with db.cursor(row_factory=class_row(Row)) as cursor:
        parameters = {"stream": stream, "after_key": after_key, "limit": BATCH_SIZE}
        await cursor.execute(FIRST_ROWS, parameters)
        return await cursor.fetchall()


async def _publish(producer: rsc.AsyncProducer, stream: str, rows: list[Row]) -> list[int]:
    """Returns the IDs of the rows that Redis has confirmed. The others hold back their keys."""
    messages = [(row.key, Envelope(outbox_id=row.id, event=row.event)) for row in rows]
    try:
        await producer.publish_batch(messages)
    except rsc.BatchPublishError as error:
        logger.warning("failed to publish events: stream=%s error=%s", stream, error)
        results = zip(rows, error.results, strict=True)
        return [row.id for row, result in results if isinstance(result, rsc.Published)]
    return [row.id for row in rows]


async def mark_applied(db: AsyncConnection, stream: str, key: str, outbox_id: int) -> bool:
    """Stores the ID and returns true, unless this or a later event has been applied.

    Call it in the transaction of the handler's write. It locks the key until that ends.
    """
    stored = await db.execute(
        """
        INSERT INTO last_applied (stream, key, outbox_id) VALUES (%s, %s, %s)
        ON CONFLICT (stream, key) DO UPDATE SET outbox_id = excluded.outbox_id
        WHERE last_applied.outbox_id < excluded.outbox_id
        """,
        (stream, key, outbox_id),
    )
    if stored.rowcount == 0:
        logger.info("ignored an old event: stream=%s key=%s outbox_id=%s", stream, key, outbox_id)
        return False
    return True
