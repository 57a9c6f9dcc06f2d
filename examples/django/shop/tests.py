"""The application's own tests. They need `rsc` and `redis-server` on PATH."""

import contextlib
import os
import subprocess
import uuid
from urllib.parse import urlencode

from django import db
from django.core.management import call_command
from django.test import TransactionTestCase
from opentelemetry import trace
from outbox import events

import rsc
from rsc.testing import Deployment

from . import billing


def relay_once(deployment: Deployment, stream: str) -> None:
    """Publishes the stream's rows of the test database to the test's servers."""
    info = db.connection.connection.info
    names = "host", "port", "dbname", "user", "password"
    parameters = urlencode({name: getattr(info, name) for name in names}).replace("+", "%20")
    # Inherited RSC_* variables could hold the credentials of another deployment.
    environment = {name: os.environ[name] for name in os.environ if not name.startswith("RSC_")}
    environment["RSC_DATABASE_URL"] = f"postgresql://?{parameters}"
    environment["RSC_COORDINATOR"] = deployment.coordinator_url
    environment["RSC_REDIS_URL"] = deployment.redis_url
    # The relay keeps no published rows, or it would send them to the next test's Redis too.
    command = ["rsc", "relay", stream, "--once", "--resend-window=0s"]
    subprocess.run(command, env=environment, check=True)


# A `TestCase` never commits, so the relay would not see its rows.
class BillingTest(TransactionTestCase):
    def setUp(self) -> None:
        # Django empties only the tables that have a model.
        with db.connection.cursor() as cursor:
            cursor.execute("TRUNCATE outbox, outbox_scheduled, handled_events")

    def put_order(self, number: int, cents: int) -> int:
        path = f"/customers/7/orders/{number}"
        return int(self.client.put(path, {"cents": cents}, "application/json").status_code)

    def test_each_order_is_billed_once(self) -> None:
        deployment = self.enterContext(Deployment())
        stream = deployment.create_stream(billing.ORDER_EVENTS, billing.GROUP)
        self.assertEqual(self.put_order(number=1, cents=500), 204)
        self.assertEqual(self.put_order(number=1, cents=500), 204)
        self.assertEqual(self.put_order(number=2, cents=200), 204)

        relay_once(deployment, stream.name)
        stream.consume(billing.handle_order, repeat=True)

        self.assertEqual(self.client.get("/customers/7/account").json(), {"owed_cents": 700})

    def test_caught_database_error_fails_the_handler(self) -> None:
        def catch_an_error(message: rsc.Message) -> None:
            with contextlib.suppress(db.DataError), db.connection.cursor() as cursor:
                cursor.execute("SELECT 1 / 0")

        message = rsc.Message("7", fields={"event_id": str(uuid.uuid4())})
        with self.assertRaises(db.InternalError):
            events.handle_once(billing.ORDER_EVENTS, billing.GROUP, message, catch_an_error)

    def test_event_has_the_current_trace(self) -> None:
        span = trace.NonRecordingSpan(trace.SpanContext(1, 2, is_remote=False))
        with trace.use_span(span), events.atomic():
            events.add(billing.ORDER_EVENTS, "7", {})

        with db.connection.cursor() as cursor:
            cursor.execute("SELECT headers ->> 'traceparent' FROM outbox")
            self.assertEqual(cursor.fetchall(), [(f"00-{1:032x}-{2:016x}-00",)])

    def test_second_migration_upgrades_an_outbox_without_headers(self) -> None:
        call_command("migrate", "outbox", "0001", verbosity=0)
        with db.connection.cursor() as cursor:
            cursor.execute("ALTER TABLE outbox DROP COLUMN headers")

        call_command("migrate", "outbox", verbosity=0)

        self.assertEqual(self.put_order(number=1, cents=500), 204)

    def test_event_needs_a_transaction(self) -> None:
        with self.assertRaisesRegex(RuntimeError, "outside of a transaction"):
            events.add(billing.ORDER_EVENTS, "7", {})
