"""The application's own tests. Run `pytest` in this directory."""

import contextlib
import os
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import uuid4

import api
import billing
import database
import outbox
import psycopg
import pytest
from events import ORDER_EVENTS, PAYMENT_EVENTS, PaymentReceived
from fastapi.testclient import TestClient
from local_postgres import Postgres
from opentelemetry import trace
from psycopg_pool import AsyncConnectionPool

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
        connection.execute(subprocess.check_output(["rsc", "relay", "--print-schema"]))
        connection.execute((DIRECTORY / "schema.sql").read_bytes())
        yield connection


@pytest.fixture
def client(db: psycopg.Connection, rsc_deployment: Deployment) -> Iterator[TestClient]:
    """Runs the application with its consumers."""
    rsc_deployment.create_stream(ORDER_EVENTS, billing.GROUP)
    rsc_deployment.create_stream(PAYMENT_EVENTS, billing.GROUP)
    with TestClient(api.app) as client:
        yield client


@pytest.fixture
async def pool(db: psycopg.Connection) -> AsyncIterator[AsyncConnectionPool]:
    async with database.create_pool(size=1) as pool:
        yield pool


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 45
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for a condition"
        time.sleep(0.02)


def relay_once(postgres: Postgres) -> None:
    """Publishes the outbox to the servers of `rsc_deployment`."""
    command = ["rsc", "relay", ORDER_EVENTS, PAYMENT_EVENTS, "--once", "--resend-window=0s"]
    subprocess.run(command, env=os.environ | {"RSC_DATABASE_URL": postgres.dsn}, check=True)


def test_repeated_and_rejected_requests_change_no_invoice(
    client: TestClient, postgres: Postgres
) -> None:
    client.put("/orders/1", json={"total_cents": 500})
    for _ in range(2):
        assert client.put("/orders/1/payments/1", json={"cents": 200}).status_code == 204
    assert client.put("/orders/1/payments/1", json={"cents": 300}).status_code == 409
    assert client.put("/orders/1/payments/2", json={"cents": -1}).status_code == 422
    assert client.put("/orders/2/payments/1", json={"cents": 200}).status_code == 404
    client.put("/orders/1/payments/3", json={"cents": 5})

    relay_once(postgres)

    wait_until(lambda: client.get("/invoices/1").json() == {"total_cents": 500, "paid_cents": 205})


def test_payment_waits_for_the_lock_on_its_order(
    client: TestClient, db: psycopg.Connection
) -> None:
    client.put("/orders/1", json={"total_cents": 500})

    with ThreadPoolExecutor() as threads, db.transaction():
        db.execute("UPDATE orders SET total_cents = 600")
        threads.submit(client.put, "/orders/1/payments/1", json={"cents": 200})
        wait_until(lambda: db.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount > 0)


@pytest.mark.anyio
async def test_repeated_event_is_booked_once(
    pool: AsyncConnectionPool, db: psycopg.Connection
) -> None:
    payment = PaymentReceived(order_id=1, cents=200)
    first = rsc.Message("1", payment, fields={"event_id": str(uuid4())})
    second = rsc.Message("1", payment, fields={"event_id": str(uuid4())})

    for message in first, second, first:
        await billing.handle_payment(pool, message)

    assert db.execute("SELECT paid_cents FROM invoices").fetchall() == [(400,)]


@pytest.mark.anyio
async def test_each_group_handles_an_event_once(pool: AsyncConnectionPool) -> None:
    message = rsc.Message("1", fields={"event_id": str(uuid4())})

    async with database.transaction(pool) as db:
        assert await outbox.mark_handled(db, ORDER_EVENTS, "billing", message)
        assert await outbox.mark_handled(db, ORDER_EVENTS, "shipping", message)
        assert not await outbox.mark_handled(db, ORDER_EVENTS, "shipping", message)


@pytest.mark.anyio
async def test_event_has_the_current_trace(
    pool: AsyncConnectionPool, db: psycopg.Connection
) -> None:
    state = trace.TraceState([("shop", "1")])
    span = trace.NonRecordingSpan(trace.SpanContext(1, 2, is_remote=False, trace_state=state))

    with trace.use_span(span):
        async with database.transaction(pool) as transaction:
            await outbox.add(transaction, ORDER_EVENTS, "1", {})

    headers = {"traceparent": f"00-{1:032x}-{2:016x}-00", "tracestate": "shop=1"}
    assert db.execute("SELECT headers FROM outbox").fetchall() == [(headers,)]


@pytest.mark.anyio
async def test_event_that_cannot_be_encoded_fails_its_transaction(
    pool: AsyncConnectionPool,
) -> None:
    too_deep: list[object] = []
    for _ in range(100_000):
        too_deep = [too_deep]

    with pytest.raises(rsc.InvalidMessageError):
        async with pool.connection() as db:
            await outbox.add(db, ORDER_EVENTS, "1", too_deep)


@pytest.mark.anyio
async def test_caught_database_error_fails_the_transaction(pool: AsyncConnectionPool) -> None:
    with pytest.raises(psycopg.errors.InFailedSqlTransaction):
        async with database.transaction(pool) as db:
            with contextlib.suppress(psycopg.DataError):
                await db.execute("SELECT 1 / 0")
