"""Accepts deposits and withdrawals, and publishes them with the account as the key."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import ledger
from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, Field

import rsc

producer = rsc.AsyncProducer("accounts", coordinator=ledger.COORDINATOR, redis=ledger.REDIS)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with producer:
        yield


app = FastAPI(lifespan=lifespan)


class Event(BaseModel):
    id: str = Field(min_length=1, description="Chosen by the caller, so that it can retry safely")
    cents: int = Field(ge=-(10**9), le=10**9, description="Negative for a withdrawal")


@app.post("/accounts/{account}/events", status_code=202)
async def add_event(account: str, event: Event) -> rsc.Published:
    fields: rsc.Fields = {"account": account, "id": event.id, "cents": event.cents}
    try:
        return await producer.publish(account, fields)
    except rsc.PublishError as error:
        raise HTTPException(503 if error.is_retryable else 500, str(error)) from error


@app.get("/accounts/{account}")
def get_balance(account: str) -> dict[str, int]:
    with ledger.transaction(write=False) as db:
        return {"cents": ledger.balance(db, account)}
