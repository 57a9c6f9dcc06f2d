"""Runs the recipe with Django's ORM."""

import sys

from adapters import EXAMPLES
from postgres import Postgres
from servers import REDIS_SERVER, RSC, Servers
from support import Program

PROGRAM = """
import contextlib, threading, time, uuid, django, pytest, rsc, rsc.testing
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction

database = dict(ENGINE="django.db.backends.postgresql", NAME="postgres", USER="postgres")
settings.configure(INSTALLED_APPS=["outbox"], DATABASES={"default": dict(database, HOST=HOST)})
django.setup()
call_command("migrate", run_syncdb=True, verbosity=0)
from outbox import models, relay

def add(key, event):
    with transaction.atomic():
        models.add("orders", key, event)

def wait_for_rows(keys):
    while list(models.Event.objects.order_by("id").values_list("event_key", flat=True)) != keys:
        time.sleep(0.02)

def handle(message):
    for group in "billing", "shipping":
        book = lambda message: print(group, "booked", message.key, message.data)
        models.handle_once("orders", group, message, book)

def catch_an_error(message):
    with contextlib.suppress(django.db.Error):
        connection.cursor().execute("SELECT 1 / 0")

with pytest.raises(django.db.Error):
    message = rsc.Message("a", fields={"event_id": str(uuid.uuid4())})
    models.handle_once("orders", "billing", message, catch_an_error)
with pytest.raises(RuntimeError):
    models.add("orders", "a", 0)

# The rows of the stuck key fill a whole read.
relay.BATCH_SIZE = 2
for key, event in ("a", "x" * 2000), ("a", 1), ("b", 1), ("b", 2), ("b", 3):
    add(key, event)

with rsc.testing.Deployment(rsc=RSC, redis_server=REDIS_SERVER) as deployment:
    stream = deployment.create_stream("orders")
    stopping = threading.Event()
    running = relay.Relay(stream.producer(max_message_size=1000), "orders")
    thread = threading.Thread(target=running.run, args=[stopping], daemon=True)
    thread.start()
    wait_for_rows(["a", "a"])

    connection.cursor().execute(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
        "WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
    )
    add("b", 4)
    wait_for_rows(["a", "a"])
    stopping.set()
    thread.join()
    assert models.oldest_age().total_seconds() > relay.RETRY_SECONDS

    stream.consume(handle, repeat=True)
"""


def test_each_group_books_each_event_once_beside_a_stuck_key() -> None:
    with Postgres() as postgres, Servers() as servers:
        names = f"HOST, RSC, REDIS_SERVER = {postgres.host, RSC, REDIS_SERVER!r}"
        command = sys.executable, "-c", names + PROGRAM
        program = Program(*servers.spawn(*command, PYTHONPATH=str(EXAMPLES / "django")))
        program.process.wait(90)
        output = program.finish()

    booked = [line for line in output.splitlines() if " booked " in line]
    groups = "billing", "shipping"
    assert booked == [f"{group} booked b {number}" for number in range(1, 5) for group in groups]
    assert "failed to publish events key='a'" in output
