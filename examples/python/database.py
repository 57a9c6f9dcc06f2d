"""A connection pool that recovers from a restart of PostgreSQL."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from psycopg import AsyncConnection, OperationalError
from psycopg.pq import TransactionStatus
from psycopg_pool import AsyncConnectionPool


def create_pool(size: int, autocommit: bool = False) -> AsyncConnectionPool:
    """Returns a pool for `DATABASE_URL`, to be opened with `async with`."""

    async def check(connection: AsyncConnection) -> None:
        try:
            await pool.check_connection(connection)
        except OperationalError:
            # Replace all dead connections now. The pool would pause after finding each one.
            await pool.check()
            raise

    pool: AsyncConnectionPool = AsyncConnectionPool(
        os.environ["DATABASE_URL"],
        open=False,
        min_size=1,
        max_size=size,
        check=check,
        timeout=5,
        # The pool's delay between attempts doubles until this time is up. It then starts over.
        reconnect_timeout=10,
        kwargs={
            "autocommit": autocommit,
            # A plan that was prepared for an empty outbox would be slow for a backlog.
            "prepare_threshold": None,
            # These three detect a server that has vanished without closing its connections.
            "connect_timeout": 5,
            "keepalives_idle": 10,
            "tcp_user_timeout": 20_000,
            # The second limit frees the locks of a frozen process.
            "options": "-c statement_timeout=5s -c idle_in_transaction_session_timeout=5s",
        },
    )
    return pool


@asynccontextmanager
async def transaction(pool: AsyncConnectionPool) -> AsyncIterator[AsyncConnection]:
    """Commits if the block ends normally, and rolls back if it raises."""
    async with pool.connection() as db, db.transaction():
        yield db
        # After an error that the block has caught, PostgreSQL answers a commit by rolling back.
        if db.info.transaction_status == TransactionStatus.INERROR:
            raise RuntimeError("the transaction was rolled back")
