"""The recipe's three tables, and its steps 1 and 3. Add `outbox` to `INSTALLED_APPS`."""

import uuid
from collections.abc import Callable
from datetime import timedelta

from django.db import connection, models, transaction
from django.db.models.functions import Length, Now
from django.db.models.lookups import LessThanOrEqual

import rsc


class Event(models.Model):
    id = models.BigAutoField(primary_key=True)
    event_id = models.UUIDField(unique=True, default=uuid.uuid4)
    stream = models.TextField()
    event_key = models.TextField()
    data = models.TextField()
    created_at = models.DateTimeField(db_default=Now())

    class Meta:
        db_table = "outbox"
        indexes = [models.Index(name="outbox_by_key", fields=["stream", "event_key", "id"])]
        constraints = [
            # The relay reads the keys that come after the empty one.
            models.CheckConstraint(name="has_key", condition=~models.Q(event_key="")),
            # The relay holds 500 rows in memory.
            models.CheckConstraint(
                name="fits_batch", condition=LessThanOrEqual(Length("data"), 256 * 1024)
            ),
        ]


class Lease(models.Model):
    stream = models.TextField(primary_key=True)
    owner = models.UUIDField()
    expires_at = models.DateTimeField()

    class Meta:
        db_table = "outbox_lease"


class HandledEvent(models.Model):
    pk = models.CompositePrimaryKey("stream", "group_name", "event_id")
    stream = models.TextField()
    group_name = models.TextField()
    event_id = models.UUIDField()
    handled_at = models.DateTimeField(db_default=Now())

    class Meta:
        db_table = "handled_events"


def add(stream: str, key: str, event: object) -> None:
    """Save the key's own row first, or lock it with `select_for_update`."""
    if connection.get_autocommit():
        raise RuntimeError("an event was added outside of transaction.atomic()")
    # An event that cannot be encoded fails this transaction, and never reaches the relay.
    data = rsc.Message(key, event).text("data")
    Event.objects.create(stream=stream, event_key=key, data=data)


@transaction.atomic
def handle_once(
    stream: str, group: str, message: rsc.Message, work: Callable[[rsc.Message], None]
) -> None:
    """Calls `work` in the transaction that stores the event's ID, unless the event is a repeat."""
    _, is_new = HandledEvent.objects.get_or_create(
        stream=stream, group_name=group, event_id=message.text("event_id")
    )
    if is_new:
        work(message)
        # After an error that `work` has caught, this fails. The commit would roll back silently.
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")


def oldest_age() -> timedelta:
    """Alert if this exceeds a minute."""
    age: timedelta | None = Event.objects.aggregate(age=Now() - models.Min("created_at"))["age"]
    return age or timedelta()
