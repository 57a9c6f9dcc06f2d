"""Takes orders and payments. Requests need only PostgreSQL, so they work while Redis is down."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Annotated

import billing
import database
import outbox
from events import ORDER_EVENTS, PAYMENT_EVENTS, OrderChanged, PaymentReceived
from fastapi import Body, Depends, FastAPI, HTTPException, Path, Request
from fastapi.responses import JSONResponse
from psycopg import OperationalError
from psycopg.rows import class_row
from psycopg_pool import AsyncConnectionPool
from pydantic import BaseModel

logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s")
logger = logging.getLogger(__name__)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with (
        # Each of the 16 handlers needs a connection, and the requests share the rest.
        database.create_pool(size=24) as pool,
        billing.consuming(ORDER_EVENTS, billing.GROUP, partial(billing.handle_order, pool)),
        billing.consuming(PAYMENT_EVENTS, billing.GROUP, partial(billing.handle_payment, pool)),
    ):
        app.state.pool = pool
        yield


app = FastAPI(lifespan=lifespan)


async def get_pool(request: Request) -> AsyncConnectionPool:
    pool: AsyncConnectionPool = request.app.state.pool
    return pool


Pool = Annotated[AsyncConnectionPool, Depends(get_pool)]
Id = Annotated[int, Path(gt=0, lt=2**63)]
Cents = Annotated[int, Body(embed=True, gt=0, le=10**9)]


class Invoice(BaseModel):
    total_cents: int | None
    paid_cents: int


@app.put("/orders/{order_id}", status_code=204)
async def put_order(pool: Pool, order_id: Id, total_cents: Cents) -> None:
    """Creates an order or changes its total. Repeating the request has no effect."""
    async with database.transaction(pool) as db:
        # Writing the order's row locks it.
        written = await db.execute(
            """
            INSERT INTO orders (id, total_cents) VALUES (%s, %s)
            ON CONFLICT (id) DO UPDATE SET total_cents = excluded.total_cents
            WHERE orders.total_cents <> excluded.total_cents
            """,
            (order_id, total_cents),
        )
        if written.rowcount == 1:
            event = OrderChanged(order_id=order_id, total_cents=total_cents)
            await outbox.add(db, ORDER_EVENTS, str(order_id), event)


@app.put("/orders/{order_id}/payments/{payment_id}", status_code=204)
async def put_payment(pool: Pool, order_id: Id, payment_id: Id, cents: Cents) -> None:
    """Records a payment. Repeating the request has no effect."""
    async with database.transaction(pool) as db:
        # The order's row does not change, but the outbox needs its lock.
        order = await db.execute("SELECT FROM orders WHERE id = %s FOR UPDATE", (order_id,))
        if order.rowcount == 0:
            raise HTTPException(404, f"order {order_id} does not exist")
        payments = await db.execute(
            "SELECT cents FROM payments WHERE order_id = %s AND id = %s", (order_id, payment_id)
        )
        existing = await payments.fetchone()
        if existing is None:
            await db.execute(
                "INSERT INTO payments (order_id, id, cents) VALUES (%s, %s, %s)",
                (order_id, payment_id, cents),
            )
            event = PaymentReceived(order_id=order_id, cents=cents)
            await outbox.add(db, PAYMENT_EVENTS, str(order_id), event)
        elif existing != (cents,):
            raise HTTPException(409, f"payment {payment_id} exists with another amount")


@app.get("/invoices/{order_id}")
async def get_invoice(pool: Pool, order_id: Id) -> Invoice:
    """Returns what the handlers have recorded so far."""
    async with pool.connection() as db, db.cursor(row_factory=class_row(Invoice)) as cursor:
        await cursor.execute(
            "SELECT total_cents, paid_cents FROM invoices WHERE order_id = %s", (order_id,)
        )
        invoice = await cursor.fetchone()
    if invoice is None:
        raise HTTPException(404, f"order {order_id} has no invoice")
    return invoice


@app.exception_handler(OperationalError)
async def database_unavailable(request: Request, error: OperationalError) -> JSONResponse:
    logger.warning("database unavailable: path=%s error=%s", request.url.path, error)
    return JSONResponse({"detail": "the database is unavailable"}, 503, {"Retry-After": "1"})
