"""The relay of the Python example, with Django's ORM.

Call `Relay(producer, stream).run(stopping)` in a management command, and set the event `stopping`
on SIGTERM. Call it outside of `atomic`, so that a frozen relay holds no lock.
"""

import contextlib
import logging
import threading
import time
import uuid
from dataclasses import dataclass
from datetime import timedelta

from django import db
from django.db.models import Q
from django.db.models.functions import Now

import rsc

from .models import Event, Lease

BATCH_SIZE = 500
POLL_SECONDS = 0.1
RETRY_SECONDS = 1
WARNING_SECONDS = 10

logger = logging.getLogger(__name__)


@dataclass
class Batch:
    confirmed: list[Event]
    failed: list[Event]


@dataclass
class Pass:
    """The outcome of one walk through the keys."""

    has_published: bool = False
    has_failed: bool = False


class Relay:
    def __init__(self, producer: rsc.Producer, stream: str) -> None:
        self.producer = producer
        self.stream = stream
        self.owner = uuid.uuid4()
        self.after_key = ""
        self.next_warning_at = 0.0

    def run(self, stopping: threading.Event) -> None:
        while not stopping.is_set():
            outcome = self.run_pass(stopping)
            if not outcome.has_published:
                # Otherwise a relay that cannot reach Redis would keep the lease for ever.
                self.release_lease()
                stopping.wait(RETRY_SECONDS if outcome.has_failed else POLL_SECONDS)
        self.release_lease()
        db.connection.close()

    def run_pass(self, stopping: threading.Event) -> Pass:
        outcome = Pass()
        try:
            while not stopping.is_set() and self.take_lease():
                waiting = Event.objects.filter(stream=self.stream, event_key__gt=self.after_key)
                rows = list(waiting.order_by("event_key", "id")[:BATCH_SIZE])
                batch = self.publish(rows)
                if batch.confirmed:
                    self.delete(batch.confirmed)
                    outcome.has_published = True
                if batch.failed:
                    outcome.has_failed = True
                if len(rows) < BATCH_SIZE:
                    self.after_key = ""
                    break
                # Go on after the last failed key, or its rows could crowd out the next key.
                self.after_key = (batch.failed or rows)[-1].event_key
        except Exception as error:
            db.connection.close()  # the next query connects again
            self.warn("failed to use the outbox", error)
            outcome.has_failed = True
        return outcome

    def publish(self, rows: list[Event]) -> Batch:
        """Within a batch, a failed row stops the later rows of its key, and other keys go on."""
        if not rows:
            return Batch(confirmed=[], failed=[])
        try:
            # As a raw field, the text is stored as it is. As data, it would be encoded again.
            self.producer.publish_batch(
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

    def delete(self, rows: list[Event]) -> None:
        # The ORM would start a transaction, and delete by `id` if any receiver of signals exists.
        with db.connection.cursor() as cursor:
            event_ids = [row.event_id for row in rows]
            cursor.execute("DELETE FROM outbox WHERE event_id = ANY(%s)", [event_ids])

    def take_lease(self) -> bool:
        ours = {"owner": self.owner, "expires_at": Now() + timedelta(seconds=5)}
        is_available = Q(owner=self.owner) | Q(expires_at__lte=Now())
        if Lease.objects.filter(is_available, stream=self.stream).update(**ours) == 1:
            return True
        _, is_new = Lease.objects.get_or_create(stream=self.stream, defaults=ours)
        return bool(is_new)

    def release_lease(self) -> None:
        # If this fails, the lease expires by itself.
        with contextlib.suppress(Exception):
            Lease.objects.filter(stream=self.stream, owner=self.owner).update(expires_at=Now())

    def warn(self, text: str, error: Exception) -> None:
        if time.monotonic() >= self.next_warning_at:
            self.next_warning_at = time.monotonic() + WARNING_SECONDS
            logger.warning("%s stream=%s error=%s", text, self.stream, error)
