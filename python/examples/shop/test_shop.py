"""The application's own tests. Run `pytest` in this directory."""

import asyncio
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import api
import database
import outbox
import psycopg
import pytest
import worker
from events import OrderChanged, PaymentReceived
from fastapi.testclient import TestClient
from local_postgres import Postgres
from psycopg_pool import AsyncConnectionPool
from pydantic import BaseModel, RootModel

import rsc
from rsc.testing import Deployment

DIRECTORY = Path(__file__).parent


@pytest.fixture(scope="session")
def postgres() -> Iterator[Postgres]:
    with Postgres() as server:
        yield server


@pytest.fixture
def db(postgres: Postgres, monkeypatch: pytest.MonkeyPatch) -> Iterator[psycopg.Connection]:
    """Gives the application empty tables."""
    monkeypatch.setenv("DATABASE_URL", postgres.dsn)
    with psycopg.connect(postgres.dsn, autocommit=True) as connection:
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        connection.execute((DIRECTORY / "schema.sql").read_bytes())
        yield connection


@pytest.fixture
def client(db: psycopg.Connection) -> Iterator[TestClient]:
    with TestClient(api.app) as client:
        yield client


@pytest.fixture
async def pool(db: psycopg.Connection) -> AsyncIterator[AsyncConnectionPool]:
    async with database.create_pool() as pool:
        yield pool


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 45
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for a condition"
        time.sleep(0.02)


def outbox_keys(db: psycopg.Connection) -> list[str]:
    return [key for (key,) in db.execute("SELECT key FROM outbox ORDER BY id")]


def test_repeated_requests_add_no_events(client: TestClient, db: psycopg.Connection) -> None:
    for _ in range(2):
        assert client.put("/orders/1", json={"total_cents": 500}).status_code == 204
        assert client.put("/orders/1/payments/1", json={"cents": 200}).status_code == 204

    assert outbox_keys(db) == ["1", "1"]


def test_rejected_payments_add_no_events(client: TestClient, db: psycopg.Connection) -> None:
    client.put("/orders/1", json={"total_cents": 500})
    client.put("/orders/1/payments/1", json={"cents": 200})

    assert client.put("/orders/1/payments/1", json={"cents": 300}).status_code == 409
    assert client.put("/orders/1/payments/2", json={"cents": -1}).status_code == 422
    assert client.put("/orders/2/payments/1", json={"cents": 200}).status_code == 404
    assert outbox_keys(db) == ["1", "1"]


def test_payment_waits_for_the_lock_on_its_order(
    client: TestClient, db: psycopg.Connection
) -> None:
    client.put("/orders/1", json={"total_cents": 500})

    with ThreadPoolExecutor() as threads, db.transaction():
        db.execute("UPDATE orders SET total_cents = 600")
        threads.submit(client.put, "/orders/1/payments/1", json={"cents": 200})
        wait_until(lambda: db.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount > 0)
        assert outbox_keys(db) == ["1"]


def test_worker_updates_the_invoice(client: TestClient, rsc_deployment: Deployment) -> None:
    rsc_deployment.create_stream("order-events", "billing")
    rsc_deployment.create_stream("payment-events", "billing")
    client.put("/orders/1", json={"total_cents": 500})
    client.put("/orders/1", json={"total_cents": 400})
    client.put("/orders/1/payments/1", json={"cents": 200})

    with subprocess.Popen([sys.executable, DIRECTORY / "worker.py"]) as process:
        try:
            expected = {"total_cents": 400, "paid_cents": 200}
            wait_until(lambda: client.get("/invoices/1").json() == expected)
        finally:
            process.terminate()

    assert process.returncode == 0


@pytest.mark.anyio
async def test_handlers_ignore_old_events_of_their_own_stream_only(
    pool: AsyncConnectionPool, db: psycopg.Connection
) -> None:
    def message(outbox_id: int, event: BaseModel) -> rsc.Message:
        return rsc.Message("1", outbox.Envelope(outbox_id=outbox_id, event=event))

    payment = message(3, PaymentReceived(order_id=1, cents=200))
    await worker.handle_payment(pool, payment)
    await worker.handle_payment(pool, payment)
    await worker.handle_order(pool, message(2, OrderChanged(order_id=1, total_cents=400)))
    await worker.handle_order(pool, message(1, OrderChanged(order_id=1, total_cents=500)))

    assert db.execute("SELECT total_cents, paid_cents FROM invoices").fetchall() == [(400, 200)]


@pytest.mark.anyio
async def test_unpublishable_event_holds_back_only_its_own_key(
    pool: AsyncConnectionPool,
    db: psycopg.Connection,
    rsc_deployment: Deployment,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The two failing keys fill a whole batch.
    monkeypatch.setattr(outbox, "BATCH_SIZE", 2)
    too_large = RootModel("x" * 2000)
    small = RootModel("x")
    async with pool.connection() as writer:
        for key, event in ("a", too_large), ("a", small), ("b", too_large), ("c", small):
            await outbox.add(writer, "order-events", key, event)

    stopping = asyncio.Event()
    stream = rsc_deployment.create_stream("order-events")
    async with stream.async_producer(max_message_size=1000) as producer:
        relay = asyncio.create_task(outbox.relay(pool, producer, "order-events", stopping))
        await asyncio.to_thread(wait_until, lambda: "c" not in outbox_keys(db))
        stopping.set()
        await relay

    assert outbox_keys(db) == ["a", "a", "b"]
