"""Publishes the rows of the outbox at least once, and those of each key in order.

Every replica runs a relay for each stream. The lease only saves repeats. Order does not depend on
it, because every read starts at a key's first row.
"""

import asyncio
import contextlib
import logging
import time
import uuid
from collections.abc import AsyncIterator
from dataclasses import dataclass

import database
from psycopg.abc import Params
from psycopg.rows import class_row
from psycopg_pool import AsyncConnectionPool

import rsc

BATCH_SIZE = 500
POLL_SECONDS = 0.1
RETRY_SECONDS = 1
WARNING_SECONDS = 10

RENEW_LEASE = """
    UPDATE outbox_lease SET owner = %(owner)s, expires_at = current_timestamp + interval '5' second
    WHERE stream = %(stream)s AND (owner = %(owner)s OR expires_at <= current_timestamp)"""
CREATE_LEASE = """
    INSERT INTO outbox_lease (stream, owner, expires_at)
    VALUES (%(stream)s, %(owner)s, current_timestamp + interval '5' second)
    ON CONFLICT DO NOTHING"""
RELEASE_LEASE = """
    UPDATE outbox_lease SET expires_at = current_timestamp
    WHERE stream = %(stream)s AND owner = %(owner)s"""
READ_ROWS = """
    SELECT event_id, event_key, data FROM outbox
    WHERE stream = %s AND event_key > %s ORDER BY event_key, id LIMIT %s"""
# After a reset of the sequence, `id` could name a row that has not been published.
DELETE_ROWS = "DELETE FROM outbox WHERE event_id = ANY(%s)"

logger = logging.getLogger(__name__)


@dataclass
class Row:
    event_id: uuid.UUID
    event_key: str
    data: str


@dataclass
class Batch:
    confirmed: list[Row]
    failed: list[Row]


@dataclass
class Pass:
    """The outcome of one walk through the keys."""

    has_published: bool = False
    has_failed: bool = False


@contextlib.asynccontextmanager
async def running(stream: str) -> AsyncIterator[None]:
    """Runs a stream's relay until the block ends."""
    # Each statement commits by itself, so a frozen relay holds no lock.
    async with (
        database.create_pool(size=1, autocommit=True) as pool,
        rsc.AsyncProducer(stream) as producer,
    ):
        relay = Relay(pool, producer, stream)
        task = asyncio.create_task(relay.run())
        try:
            yield
        finally:
            relay.is_stopping = True
            await task


class Relay:
    def __init__(self, pool: AsyncConnectionPool, producer: rsc.AsyncProducer, stream: str) -> None:
        self.pool = pool
        self.producer = producer
        self.stream = stream
        self.lease = {"stream": stream, "owner": uuid.uuid4()}
        self.after_key = ""
        self.next_warning_at = 0.0
        self.is_stopping = False

    async def run(self) -> None:
        while not self.is_stopping:
            outcome = await self.run_pass()
            if not outcome.has_published:
                # Otherwise a relay that cannot reach Redis would keep the lease for ever.
                await self.release_lease()
                await asyncio.sleep(RETRY_SECONDS if outcome.has_failed else POLL_SECONDS)
        await self.release_lease()

    async def run_pass(self) -> Pass:
        outcome = Pass()
        try:
            while not self.is_stopping and await self.take_lease():
                rows = await self.read()
                batch = await self.publish(rows)
                if batch.confirmed:
                    await self.execute(DELETE_ROWS, [[row.event_id for row in batch.confirmed]])
                    outcome.has_published = True
                if batch.failed:
                    outcome.has_failed = True
                if len(rows) < BATCH_SIZE:
                    self.after_key = ""
                    break
                # Go on after the last failed key, or its rows could crowd out the next key.
                self.after_key = (batch.failed or rows)[-1].event_key
        except Exception as error:
            self.warn("failed to use the outbox", error)
            outcome.has_failed = True
        return outcome

    async def read(self) -> list[Row]:
        async with self.pool.connection() as db, db.cursor(row_factory=class_row(Row)) as cursor:
            await cursor.execute(READ_ROWS, (self.stream, self.after_key, BATCH_SIZE))
            return await cursor.fetchall()

    async def publish(self, rows: list[Row]) -> Batch:
        """Within a batch, a failed row stops the later rows of its key, and other keys go on."""
        if not rows:
            return Batch(confirmed=[], failed=[])
        try:
            # As a raw field, the text is stored as it is. As data, it would be encoded again.
            await self.producer.publish_batch(
                rsc.Message(row.event_key, fields={"data": row.data, "event_id": str(row.event_id)})
                for row in rows
            )
            return Batch(confirmed=rows, failed=[])
        except rsc.BatchPublishError as error:
            batch = Batch(confirmed=[], failed=[])
            for row, result in zip(rows, error.results, strict=True):
                (batch.confirmed if isinstance(result, rsc.Published) else batch.failed).append(row)
            self.warn(f"failed to publish events key={batch.failed[0].event_key!r}", error)
            return batch
        except Exception as error:
            self.warn("failed to publish events", error)
            return Batch(confirmed=[], failed=rows)

    async def take_lease(self) -> bool:
        if await self.execute(RENEW_LEASE, self.lease) == 1:
            return True
        return await self.execute(CREATE_LEASE, self.lease) == 1

    async def release_lease(self) -> None:
        # If this fails, the lease expires by itself.
        with contextlib.suppress(Exception):
            await self.execute(RELEASE_LEASE, self.lease)

    async def execute(self, statement: str, parameters: Params) -> int:
        """Returns the number of changed rows."""
        async with self.pool.connection() as db:
            cursor = await db.execute(statement, parameters)
            return cursor.rowcount

    def warn(self, text: str, error: Exception) -> None:
        if time.monotonic() >= self.next_warning_at:
            self.next_warning_at = time.monotonic() + WARNING_SECONDS
            logger.warning("%s stream=%s error=%s", text, self.stream, error)
