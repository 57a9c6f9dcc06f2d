"""Runs each example from the outside, with `scripts/examples test`. The relay has its own tests."""

import contextlib
import re
import select
import shlex
import signal
import socket
import socketserver
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import httpx2
import psycopg
import pytest
from adapters import EXAMPLES, Django, Example, Go, Java, Node, Python, Rust
from servers import REDIS_SERVER, ROOT, RSC, Servers, free_port, is_listening, wait_until
from support import Program, Stream, in_thread

from rsc.testing import Deployment

pytestmark = pytest.mark.timeout(300)

START_SECONDS = 120
KEY = 7


def name_of(example: Example) -> str:
    return example.name


def spawn(servers: Servers, example: Example, *command: str, **variables: str) -> Program:
    in_directory = "sh", "-c", 'cd "$0" && exec "$@"', str(EXAMPLES / example.name)
    program = Program(*servers.spawn(*in_directory, *command, **variables))
    # pytest shows this if the test fails.
    servers.callback(lambda: print(program.output()[-6000:]))
    return program


@dataclass
class Running:
    """An example under its one command."""

    example: Example
    program: Program
    client: httpx2.Client
    database_url: str

    def request(self, number: int) -> None:
        response = self.example.request(self.client, KEY, number)
        assert response.is_success, response.text

    def wait_until_booked(self, count: int) -> None:
        wait_until(lambda: self.example.has_booked(self.client, KEY, count))

    def query(self, sql: str) -> list[Any]:
        with psycopg.connect(self.database_url) as db:
            cursor = db.execute(sql)
            return cursor.fetchall() if cursor.description is not None else []

    def awaited_locks(self) -> list[str]:
        locks = self.query("SELECT locktype FROM pg_locks WHERE NOT granted ORDER BY 1")
        return [kind for (kind,) in locks]


@contextlib.contextmanager
def run(example: Example) -> Iterator[Running]:
    port = free_port()
    worker = ["--worker", shlex.join(example.worker)] if example.worker else []
    command = "../dev/run.sh", *worker, *example.streams, "--", *example.server(port)
    client = httpx2.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False)
    with Servers() as servers, client:
        program = spawn(servers, example, *command)
        wait_until(lambda: is_listening(port) or program.process.poll() is not None, START_SECONDS)
        assert program.process.poll() is None
        [database_url] = re.findall(r"export DATABASE_URL=(\S+)", program.output())
        yield Running(example, program, client, database_url)


each_example = pytest.mark.parametrize(
    "example", [Python(), Django(), Node(), Java(), Go(), Rust()], ids=name_of
)


@each_example
def test_request_reaches_its_handler_and_ctrl_c_ends_everything(example: Example) -> None:
    with run(example) as running:
        running.request(1)
        running.request(2)
        running.wait_until_booked(2)
        [(directory,)] = running.query("SHOW data_directory")

        running.program.process.send_signal(signal.SIGINT)
        running.program.process.wait(20)

        wait_until(lambda: not Path(directory).exists())


@pytest.mark.long
@each_example
def test_request_cannot_overtake_an_earlier_one_of_its_key(example: Example) -> None:
    with run(example) as running:
        running.request(1)
        running.query("""
            CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                PERFORM pg_advisory_xact_lock_shared(1);
                RETURN NULL;
            END $$;
            CREATE TRIGGER gate AFTER INSERT ON outbox FOR EACH ROW EXECUTE FUNCTION pass_gate()
        """)

        with psycopg.connect(running.database_url) as gate:
            gate.execute("SELECT pg_advisory_xact_lock(1)")
            second = in_thread(lambda: running.request(2))
            wait_until(lambda: running.awaited_locks() == ["advisory"])
            third = in_thread(lambda: running.request(3))
            wait_until(lambda: len(running.awaited_locks()) == 2)
            # The later request waits for the key's row, before it has an ID in the outbox.
            assert running.awaited_locks() == ["advisory", "transactionid"]
        second.result()
        third.result()

        running.wait_until_booked(3)


@pytest.mark.long
@each_example
def test_handler_that_loses_its_connection_books_its_event_once(example: Example) -> None:
    with run(example) as running:
        running.request(1)
        running.wait_until_booked(1)
        # The relay publishes each further row twice.
        running.query("""
            CREATE TABLE repeated (event_id uuid PRIMARY KEY);
            CREATE FUNCTION keep_once() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                INSERT INTO repeated VALUES (OLD.event_id) ON CONFLICT DO NOTHING;
                RETURN CASE WHEN NOT FOUND THEN OLD END;
            END $$;
            CREATE TRIGGER keep BEFORE DELETE ON outbox FOR EACH ROW EXECUTE FUNCTION keep_once()
        """)

        with psycopg.connect(running.database_url) as db:
            db.execute("LOCK handled_events")
            running.request(2)
            wait_until(lambda: not running.query("SELECT FROM outbox"))
            end_waiters = "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE NOT granted"
            wait_until(lambda: running.query(end_waiters))
        running.request(3)

        wait_until(lambda: len(running.query("SELECT FROM handled_events")) == 3)
        assert example.has_booked(running.client, KEY, 3)


ADD_IN_A_SPAN = """
import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { context, createTraceState, propagation, trace } from "@opentelemetry/api";
import * as outbox from "./dist/outbox.js";

// The examples have only the API. These parts of an SDK come from the library's tests.
const require = createRequire(`${process.cwd()}/../../node/`);
const { AsyncLocalStorageContextManager } = require("@opentelemetry/context-async-hooks");
const { W3CTraceContextPropagator } = require("@opentelemetry/core");
context.setGlobalContextManager(new AsyncLocalStorageContextManager());
propagation.setGlobalPropagator(new W3CTraceContextPropagator());

const [traceId, spanId] = ["1".repeat(32), "2".repeat(16)];
const span = { traceId, spanId, traceFlags: 1, traceState: createTraceState("shop=1") };
await context.with(trace.setSpanContext(context.active(), span), async () => {
  const db = outbox.prisma ?? new (await import("pg")).Pool();
  await outbox.add(db, "order-events", "7", {});
  const select = "SELECT headers FROM outbox";
  const rows = outbox.prisma ? await db.$queryRawUnsafe(select) : (await db.query(select)).rows;
  const traceparent = `00-${traceId}-${spanId}-01`;
  assert.deepEqual(rows, [{ headers: { traceparent, tracestate: "shop=1" } }]);
  process.exit(0);
});
"""


@pytest.mark.parametrize("name", ["node", "prisma"])
def test_event_in_node_has_the_current_trace(name: str) -> None:
    command = "../dev/with-postgres.sh", "node", "--input-type=module", "--eval", ADD_IN_A_SPAN
    subprocess.run(command, cwd=EXAMPLES / name, check=True, timeout=START_SECONDS)


@pytest.mark.parametrize("example", [Go(), Rust()], ids=name_of)
def test_service_has_readiness_and_metrics(example: Example) -> None:
    with run(example) as running:
        wait_until(lambda: running.client.get("/ready").is_success)
        wait_until(lambda: 'stream="order-events"' in running.client.get("/metrics").text)


def test_sql_of_the_guide_publishes_an_event_and_prunes_only_old_ids() -> None:
    guide = (ROOT / "docs/guides/database.md").read_text()
    blocks = re.findall(r"^```sql\n(.*?)^```", guide, re.MULTILINE | re.DOTALL)
    [publish] = [block for block in blocks if "INSERT INTO orders" in block]
    [prune] = [block for block in blocks if "DELETE FROM handled_events" in block]
    with run(Rust()) as running:
        running.request(1)
        running.wait_until_booked(1)
        running.query("UPDATE handled_events SET handled_at = handled_at - interval '31 days'")

        running.query(publish)
        account = f"/customers/{KEY}/account"
        wait_until(lambda: running.client.get(account).json() == {"owed_cents": 501})
        running.query(prune)

        is_new = "SELECT handled_at > current_timestamp - interval '1 day' FROM handled_events"
        assert running.query(is_new) == [(True,)]


class CoordinatorProxy(socketserver.ThreadingTCPServer):
    """Passes requests on until `rejects` is set, and then answers as after a changed password."""

    daemon_threads = True
    rejects = False

    def __init__(self, servers: Servers, coordinator_url: str) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self._target = "127.0.0.1", urlsplit(coordinator_url).port
        servers.enter_context(self)
        in_thread(self.serve_forever)
        servers.callback(self.shutdown)

    def finish_request(self, request: Any, client_address: object) -> None:
        with contextlib.suppress(OSError), socket.create_connection(self._target) as coordinator:
            peers = {request: coordinator, coordinator: request}
            while True:
                [source, *_], _, _ = select.select(list(peers), [], [])
                data = source.recv(1 << 16)
                if not data:
                    return
                if source is request and self.rejects:
                    request.sendall(b"HTTP/1.1 401 Unauthorized\r\ncontent-length: 0\r\n\r\n")
                else:
                    peers[source].sendall(data)


# In Java, the starter replaces a consumer that has died.
@pytest.mark.long
@pytest.mark.parametrize("example", [Python(), Django(), Node(), Go(), Rust()], ids=name_of)
def test_process_whose_consumer_has_died_exits_with_1(example: Example) -> None:
    with Deployment(rsc=RSC, redis_server=REDIS_SERVER) as deployment, Servers() as servers:
        streams = [Stream(deployment, name=name, group="billing") for name in example.streams]
        proxy = CoordinatorProxy(servers, deployment.coordinator_url)
        command = "../dev/with-postgres.sh", *(example.worker or example.server(free_port()))
        addresses = {"RSC_COORDINATOR": proxy.url, "RSC_REDIS_URL": deployment.redis_url}
        program = spawn(servers, example, *command, **addresses)
        for stream in streams:
            servers.callback(stream.redis.close)
        wait_until(
            lambda: all("ACTIVE" in each.members().values() for each in streams), START_SECONDS
        )

        proxy.rejects = True

        assert program.process.wait(60) == 1
        assert "credentials rejected" in program.output()


def test_django_passes_its_own_tests() -> None:
    with Servers() as servers:
        command = "../dev/with-postgres.sh", "python", "manage.py", "test"
        program = spawn(servers, Django(), *command)
        assert program.process.wait(START_SECONDS) == 0
        assert "Ran 5 tests" in program.output()
