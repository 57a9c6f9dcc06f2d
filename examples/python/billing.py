"""Keeps the invoices up to date from both streams. Each event takes effect once."""

import asyncio
import logging
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import database
import outbox
from events import ORDER_EVENTS, PAYMENT_EVENTS, OrderChanged, PaymentReceived
from psycopg_pool import AsyncConnectionPool

import rsc

GROUP = "billing"

Handler = Callable[[rsc.Message], Awaitable[None]]


async def handle_order(pool: AsyncConnectionPool, message: rsc.Message) -> None:
    order = message.parse(OrderChanged)
    async with database.transaction(pool) as db:
        if await outbox.mark_handled(db, ORDER_EVENTS, GROUP, message):
            await db.execute(
                """
                INSERT INTO invoices (order_id, total_cents) VALUES (%s, %s)
                ON CONFLICT (order_id) DO UPDATE SET total_cents = excluded.total_cents
                """,
                (order.order_id, order.total_cents),
            )


async def handle_payment(pool: AsyncConnectionPool, message: rsc.Message) -> None:
    payment = message.parse(PaymentReceived)
    async with database.transaction(pool) as db:
        if await outbox.mark_handled(db, PAYMENT_EVENTS, GROUP, message):
            # There is no order between streams, so a payment can arrive before its order.
            await db.execute(
                """
                INSERT INTO invoices (order_id, paid_cents) VALUES (%s, %s)
                ON CONFLICT (order_id)
                DO UPDATE SET paid_cents = invoices.paid_cents + excluded.paid_cents
                """,
                (payment.order_id, payment.cents),
            )


@asynccontextmanager
async def consuming(stream: str, group: str, handler: Handler) -> AsyncIterator[None]:
    consumer = rsc.AsyncConsumer(stream, group, concurrency=8, handler_timeout=15, handoff_wait=1)
    async with consumer:  # a wrong setting fails the startup
        task = asyncio.create_task(consumer.run(handler, handle_signals=False))
        task.add_done_callback(stop_server_after_error)
        try:
            yield
        finally:
            consumer.stop()
            try:
                await task  # until the running handlers have finished
            except Exception:
                logging.exception("the consumer has failed")
                # uvicorn would end by SIGTERM, which systemd takes for a success.
                os._exit(1)


def stop_server_after_error(task: asyncio.Task[rsc.StopReport]) -> None:
    if not task.cancelled() and task.exception():
        signal.raise_signal(signal.SIGTERM)
