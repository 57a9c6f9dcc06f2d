"""Runs the shop example through faults, with its own tests, and with its `dev.py`."""

import contextlib
import os
import re
import signal
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import Any

import httpx2
import psycopg
import pytest
from postgres import Postgres
from servers import REDIS_SERVER, ROOT, RSC, Servers, free_port, wait_until
from support import Program, Stream, in_thread

from rsc.testing import Deployment

EXAMPLE = ROOT / "python/examples/shop"
ORDERS = range(1, 13)
CALLERS = 3
LEASE = 3


class Gate(IntEnum):
    """An advisory lock with which the test stops a process in the middle of a transaction."""

    BEFORE_OUTBOX_INSERT = 1
    AFTER_PUBLISH = 2
    BEFORE_INVOICE_WRITE = 3


INSTRUMENTATION = f"""
CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    PERFORM pg_advisory_xact_lock_shared(TG_ARGV[0]::bigint);
    RETURN NULL;
END $$;
CREATE TRIGGER before_insert BEFORE INSERT ON outbox
    EXECUTE FUNCTION pass_gate({Gate.BEFORE_OUTBOX_INSERT});
CREATE TRIGGER before_delete BEFORE DELETE ON outbox
    EXECUTE FUNCTION pass_gate({Gate.AFTER_PUBLISH});
CREATE TRIGGER before_write BEFORE INSERT ON invoices
    EXECUTE FUNCTION pass_gate({Gate.BEFORE_INVOICE_WRITE});

CREATE TABLE effects (id serial, order_id bigint, stream text, cents bigint);
CREATE FUNCTION record_effect() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    paid bigint := NEW.paid_cents - coalesce(OLD.paid_cents, 0);
BEGIN
    IF paid = 0 THEN
        INSERT INTO effects VALUES (DEFAULT, NEW.order_id, 'order-events', NEW.total_cents);
    ELSE
        INSERT INTO effects VALUES (DEFAULT, NEW.order_id, 'payment-events', paid);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER after_write AFTER INSERT OR UPDATE ON invoices
    FOR EACH ROW EXECUTE FUNCTION record_effect();
"""


class Shop:
    """The example's processes, and callers that send the amounts 1, 2, 3... for each order."""

    def __init__(self, servers: Servers, postgres: Postgres, deployment: Deployment) -> None:
        self.servers = servers
        self.postgres = postgres
        self.environment = {
            "DATABASE_URL": postgres.dsn,
            "RSC_COORDINATOR": deployment.coordinator_url,
            "RSC_REDIS_URL": deployment.redis_url,
            "PYTHONPATH": str(EXAMPLE),
        }
        self.port = free_port()
        self.last_amounts = dict.fromkeys(ORDERS, 0)
        self.is_finishing = threading.Event()
        with psycopg.connect(postgres.dsn) as db:
            db.execute((EXAMPLE / "schema.sql").read_bytes())
            db.execute(INSTRUMENTATION)

    def start_api(self) -> Program:
        return self._start("uvicorn", "api:app", "--port", str(self.port), "--no-access-log")

    def start_worker(self) -> Program:
        return self._start("worker")

    def _start(self, *module: str) -> Program:
        program = Program(*self.servers.spawn(sys.executable, "-m", *module, **self.environment))
        # pytest shows this if the test fails.
        self.servers.callback(lambda: print(f"{module[0]}:", program.output()[-5000:]))
        return program

    def query(self, sql: str) -> list[Any]:
        with psycopg.connect(self.postgres.dsn) as db:
            return db.execute(sql).fetchall()

    def wait_for_progress(self) -> None:
        """Waits until a request that has not been sent yet has taken effect."""
        amount = max(self.last_amounts.values()) + 2
        effects = f"SELECT FROM effects WHERE stream = 'payment-events' AND cents >= {amount}"
        wait_until(lambda: self.query(effects))

    @contextlib.contextmanager
    def stopped_at(self, gate: Gate) -> Iterator[None]:
        with contextlib.closing(psycopg.connect(self.postgres.dsn, autocommit=True)) as db:
            db.execute(f"SELECT pg_advisory_lock({gate})")
            waiters = f"SELECT FROM pg_locks WHERE objid = {gate} AND NOT granted"
            wait_until(lambda: db.execute(waiters).rowcount)
            yield

    def call(self, orders: range) -> None:
        with connect(self.port) as client:
            while not self.is_finishing.wait(0.15):
                for order in orders:
                    amount = self.last_amounts[order] + 1
                    put(client, f"/orders/{order}", {"total_cents": amount})
                    put(client, f"/orders/{order}/payments/{amount}", {"cents": amount})
                    self.last_amounts[order] = amount

    @contextlib.contextmanager
    def traffic(self) -> Iterator[None]:
        callers = [
            in_thread(partial(self.call, ORDERS[index::CALLERS])) for index in range(CALLERS)
        ]
        try:
            yield
        finally:
            self.is_finishing.set()
            for caller in callers:
                caller.result()


def connect(port: int) -> httpx2.Client:
    return httpx2.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False)


def put(client: httpx2.Client, path: str, body: dict[str, int]) -> None:
    """Repeats the request until it succeeds."""

    def attempt() -> bool:
        try:
            response = client.put(path, json=body)
        except httpx2.TransportError:
            return False
        assert response.status_code in (204, 503), response.text
        return response.status_code == 204

    wait_until(attempt)


def kill(*programs: Program) -> None:
    for program in programs:
        assert program.process.poll() is None, program.output()
        program.process.kill()
        program.process.wait()


@pytest.fixture
def private_deployment() -> Iterator[Deployment]:
    config = 'coordination.heartbeat-interval = "200ms"'
    with Deployment(config, rsc=RSC, redis_server=REDIS_SERVER) as deployment:
        yield deployment


@pytest.mark.timeout(300)
def test_each_event_takes_effect_once_and_in_order(
    postgres: Postgres, private_deployment: Deployment, servers: Servers
) -> None:
    streams = [
        Stream(private_deployment, name=name, group="billing", shards=2, lease=LEASE)
        for name in ("order-events", "payment-events")
    ]
    for stream in streams:
        servers.callback(stream.redis.close)
    shop = Shop(servers, postgres, private_deployment)
    api = shop.start_api()
    workers = [shop.start_worker()]

    with shop.traffic():
        shop.wait_for_progress()

        with shop.stopped_at(Gate.BEFORE_OUTBOX_INSERT):
            kill(api)
        api = shop.start_api()

        # The next relay publishes the same rows again.
        with shop.stopped_at(Gate.AFTER_PUBLISH):
            kill(*workers)
        workers = [shop.start_worker()]
        shop.wait_for_progress()

        with shop.stopped_at(Gate.BEFORE_INVOICE_WRITE):
            kill(*workers)
        workers = [shop.start_worker(), shop.start_worker()]
        shop.wait_for_progress()

        # A relay loses its lock between the publish and the delete. No process is restarted.
        with shop.stopped_at(Gate.AFTER_PUBLISH):
            postgres.restart()
        shop.wait_for_progress()

        # Keys move to new shards while their older events wait in the old ones.
        with shop.stopped_at(Gate.BEFORE_INVOICE_WRITE):
            for stream in streams:
                stream.scale(5)
            wait_until(lambda: all(uses_added_shards(stream) for stream in streams))
        shop.wait_for_progress()

    wait_until(lambda: not shop.query("SELECT FROM outbox LIMIT 1"))
    wait_until(lambda: all(stream.is_consumed() for stream in streams))

    effects = defaultdict(list)
    for name, order, cents in shop.query("SELECT stream, order_id, cents FROM effects ORDER BY id"):
        effects[name, order].append(cents)
    assert effects == {
        (stream.name, order): list(range(1, last_amount + 1))
        for stream in streams
        for order, last_amount in shop.last_amounts.items()
    }
    for stream in streams:
        assert not stream.dead_letters()
    for worker in workers:
        worker.process.terminate()
    for worker in workers:
        worker.finish()


def uses_added_shards(stream: Stream) -> bool:
    return any(stream.redis.xlen(f"{stream.name}:{shard}") for shard in range(2, 5))


def start_in_example(servers: Servers, *arguments: str) -> Program:
    """Starts Python with the built `rsc` on PATH, where a user has it."""
    path = os.pathsep.join([str(Path(RSC).parent), *os.get_exec_path()])
    return Program(*servers.spawn(sys.executable, *arguments, PATH=path))


def test_its_own_tests_pass(servers: Servers) -> None:
    pytest_run = start_in_example(servers, "-m", "pytest", "-p", "no:cacheprovider", str(EXAMPLE))
    assert pytest_run.process.wait() == 0, pytest_run.output()


def test_dev_runs_everything_until_ctrl_c(servers: Servers) -> None:
    port = free_port()
    dev = start_in_example(servers, str(EXAMPLE / "dev.py"), "--port", str(port))
    try:
        dev.wait_for("Uvicorn running")
        with connect(port) as client:
            put(client, "/orders/1", {"total_cents": 500})
            wait_until(lambda: client.get("/invoices/1").json().get("total_cents") == 500)
    finally:
        dev.process.send_signal(signal.SIGINT)
        output = dev.finish()

    assert "Application shutdown complete" in output
    [postgres_directory] = re.findall(r"DATABASE_URL='.*host=(.*)'", output)
    assert not Path(postgres_directory).exists()
