"""A connection pool that recovers from a restart of PostgreSQL."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from psycopg import AsyncConnection, OperationalError
from psycopg_pool import AsyncConnectionPool

# The second limit frees the locks of a frozen process. PgBouncer refuses both in a connection URL.
SET_TIMEOUTS = """
    SET LOCAL statement_timeout = '5s';
    SET LOCAL idle_in_transaction_session_timeout = '5s'
"""


def create_pool(size: int) -> AsyncConnectionPool:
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
            # A pooler such as PgBouncer can lose prepared statements between transactions.
            "prepare_threshold": None,
            # These three detect a server that has vanished without closing its connections.
            "connect_timeout": 5,
            "keepalives_idle": 10,
            "tcp_user_timeout": 20_000,
        },
    )
    return pool


@asynccontextmanager
async def transaction(pool: AsyncConnectionPool) -> AsyncIterator[AsyncConnection]:
    """Commits if the block ends normally, and rolls back if it raises."""
    async with pool.connection() as db, db.transaction():
        await db.execute(SET_TIMEOUTS)
        yield db
        # After an error that the block has caught, this fails. The commit would roll back silently.
        await db.execute("SELECT 1")
