"""The recipe's three tables, and its steps 1 and 3. Add `outbox` to `INSTALLED_APPS`."""

import uuid
from datetime import timedelta

from django.db import connection, models
from django.db.models.functions import Now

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
        constraints = [models.CheckConstraint(name="has_key", condition=~models.Q(event_key=""))]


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
    require_transaction()
    # An event that cannot be encoded fails this transaction, and never reaches the relay.
    data = rsc.Message(key, event).text("data")
    Event.objects.create(stream=stream, event_key=key, data=data)


def mark_handled(stream: str, group: str, message: rsc.Message) -> bool:
    """Returns false for a repeat. Call it in the transaction of the handler's work."""
    require_transaction()
    event_id = message.text("event_id")
    _, is_new = HandledEvent.objects.get_or_create(
        stream=stream, group_name=group, event_id=event_id
    )
    return bool(is_new)


def oldest_age() -> timedelta:
    """Alert if this exceeds a minute."""
    age: timedelta | None = Event.objects.aggregate(age=Now() - models.Min("created_at"))["age"]
    return age or timedelta()


def require_transaction() -> None:
    if connection.get_autocommit():
        raise RuntimeError("the outbox was used outside of transaction.atomic()")
