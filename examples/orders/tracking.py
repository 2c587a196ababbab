"""A web service that shows an order's progress, with its subscriber in the same process.

With MQLITE_ENDPOINT and MQLITE_TOKEN as `mqlite serve` prints them:

cd examples
python -m orders.tracking   # at each deploy
uvicorn orders.tracking:api
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar

from fastapi import FastAPI, HTTPException, Request
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

import mqlite
from orders.events import OrderPlaced, OrderShipped

URL, TOKEN = os.environ["MQLITE_ENDPOINT"], os.environ["MQLITE_TOKEN"]
SCHEMA = "CREATE TABLE IF NOT EXISTS steps (order_id, state, UNIQUE (order_id, state))"

engine = create_async_engine("sqlite+aiosqlite:///tracking.db")
sessions = async_sessionmaker(engine)
session: ContextVar[AsyncSession] = ContextVar("session")
app = mqlite.App(URL, token=TOKEN)
workers = mqlite.Workers()


@workers.subscriber(
    "orders",
    "tracking",
    expr='subject in ["order.placed", "order.shipped"]',
    concurrency=4,
    block_on_dead_letter=True,
    update=False,
    check_filter=True,
)
async def track(event: OrderPlaced | OrderShipped) -> None:
    state = "placed" if isinstance(event, OrderPlaced) else "shipped"
    insert = text("INSERT OR IGNORE INTO steps VALUES (:order, :state)")
    await session.get().execute(insert, {"order": event.order, "state": state})


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[dict[str, object]]:
    async with sessions.begin() as setup:
        await setup.execute(text(SCHEMA))
    async with app.amq, workers.background(app.amq) as consumers:
        yield {"consumers": consumers}
    await engine.dispose()


api = FastAPI(lifespan=lifespan)


@api.get("/health")
async def health(request: Request) -> str:
    if not request.state.consumers.healthy:
        raise HTTPException(503)
    return "ok"


@api.get("/orders/{order}")
async def steps(order: int) -> list[str]:
    async with sessions() as reader:
        query = text("SELECT state FROM steps WHERE order_id = :order ORDER BY rowid")
        return list(await reader.scalars(query, {"order": order}))


@workers.around_job
async def in_transaction(message: mqlite.AsyncDelivery) -> AsyncIterator[None]:
    async with sessions.begin() as current:
        session.set(current)
        yield


if __name__ == "__main__":
    workers.prepare(app.mq)
