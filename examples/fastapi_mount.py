"""A FastAPI application that sends and consumes messages, and serves its queue under /queue.

export QUEUE_TOKENS=$(python -c 'import secrets; print(secrets.token_hex())')
uvicorn --app-dir examples fastapi_mount:app &
curl --retry 6 --retry-connrefused -X POST 'localhost:8000/orders?article=book'
curl localhost:8000/orders
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request

import mqlite

workers = mqlite.Workers()
handled: list[str] = []  # stands for your own table; a restart empties it


@workers.worker("orders", concurrency=8)
async def handle(message: mqlite.AsyncDelivery) -> None:
    handled.append(message.text)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    tokens = os.environ["QUEUE_TOKENS"].split(",")  # each grants an administrator's access
    async with await mqlite.open_async(os.environ.get("MQLITE_DB", "shop.db")) as mq:
        # With `update=False`, a restart keeps a retry delay that an operator has changed.
        await mq.create_queue("orders", retry_initial_delay="2s", update=False)
        app.state.mq = mq
        app.mount("/queue", mqlite.asgi(mq, tokens=tokens))
        async with workers.background(mq):
            yield


app = FastAPI(lifespan=lifespan)


@app.post("/orders")
async def order(article: str, request: Request) -> dict[str, int]:
    return {"seq_number": await request.app.state.mq.send("orders", article)}


@app.get("/orders")
async def orders() -> list[str]:
    return handled
