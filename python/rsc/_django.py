"""Gives handlers working database connections, if the application has loaded Django's ORM.

Django keeps a connection per thread, and replaces broken or expired ones only around a request.
Like Celery, the consumers do the same around each call of a handler or callback.
"""

import contextlib
import logging
import sys
from collections.abc import Awaitable, Callable, Iterator


def is_in_use() -> bool:
    return "django.db" in sys.modules


def close_connections(*, only_old: bool = True) -> None:
    """Closes this thread's connections that are broken or older than `CONN_MAX_AGE`, or all."""
    if not is_in_use():
        return
    try:
        from django.conf import settings
        from django.db import connections

        if not settings.configured:
            return
        for connection in connections.all(initialized_only=True):
            # Async code can share its thread with a transaction, such as that of a `TestCase`.
            if connection.in_atomic_block:
                continue
            if only_old:
                connection.close_if_unusable_or_obsolete()
            else:
                connection.close()
    except Exception:
        # This must not change the outcome of a message.
        logging.getLogger("rsc").warning("failed to close a Django connection", exc_info=True)


async def close_connections_async(*, only_old: bool = True) -> None:
    """Calls `close_connections` in the thread that runs the current task's queries."""
    from asgiref.sync import sync_to_async

    await sync_to_async(close_connections)(only_old=only_old)


@contextlib.contextmanager
def closing_connections() -> Iterator[None]:
    """Closes this thread's connections after the block, which is the last thing that it runs."""
    try:
        yield
    finally:
        close_connections(only_old=False)


async def run_with_own_thread(function: Callable[..., Awaitable[None]], *arguments: object) -> None:
    """Runs the function's queries in a thread of its own, as Django does for an ASGI request.

    Otherwise all tasks share one connection, which one could close while another reads a cursor.
    """
    if not is_in_use():
        return await function(*arguments)
    from asgiref.sync import ThreadSensitiveContext

    async with ThreadSensitiveContext():
        try:
            await function(*arguments)
        finally:
            await close_connections_async(only_old=False)
