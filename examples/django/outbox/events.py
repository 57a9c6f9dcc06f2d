"""Stores events for `rsc relay` to publish, and lets handlers recognize their repeats."""

import json
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from django.db import connection, transaction
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

import rsc


@contextmanager
def atomic() -> Iterator[None]:
    """Like `transaction.atomic`, but it has timeouts, and never rolls back without raising."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL statement_timeout = '5s'")
        # This frees the locks of a frozen process.
        cursor.execute("SET LOCAL idle_in_transaction_session_timeout = '5s'")
        yield
        # After an error that the block has caught, this fails. The commit would roll back silently.
        cursor.execute("SELECT 1")


def add(stream: str, key: str, event: object) -> None:
    """Save the key's own row first, or lock it with `select_for_update`."""
    if connection.get_autocommit():
        raise RuntimeError("an event was added outside of a transaction")
    # An event that cannot be encoded fails this transaction, and never reaches the relay.
    data = rsc.Message(key, event).text("data")
    # The handler continues the current trace, if there is one.
    headers: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(headers)
    with connection.cursor() as cursor:
        cursor.execute(
            """
            INSERT INTO outbox (event_id, stream, event_key, data, headers)
            VALUES (%s, %s, %s, %s, %s)
            """,
            [uuid.uuid4(), stream, key, data, json.dumps(headers)],
        )


def handle_once(
    stream: str, group: str, message: rsc.Message, work: Callable[[rsc.Message], None]
) -> None:
    """Calls `work` in the transaction that stores the event's ID, unless the event is a repeat."""
    with atomic(), connection.cursor() as cursor:
        cursor.execute(
            """
            INSERT INTO handled_events (stream, group_name, event_id) VALUES (%s, %s, %s)
            ON CONFLICT DO NOTHING
            """,
            [stream, group, message.text("event_id")],
        )
        if cursor.rowcount == 1:
            work(message)
