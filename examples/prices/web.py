"""Serves the prices from a cache, and streams their changes to browsers.

cd examples
python -m prices.prepare
mqlite worker prices.forward:workers --db prices.db &
uvicorn prices.web:api --workers 3 --timeout-graceful-shutdown 1
"""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Annotated, Any

from fastapi import FastAPI, Header, HTTPException, Request
from fastapi.responses import FileResponse, Response, StreamingResponse
from pydantic import Field
from sqlalchemy.exc import OperationalError

import mqlite
from prices.cache import Cache, checked
from prices.database import app, load, load_all, save

Number = Annotated[int, Field(ge=0, lt=2**53)]
cache = Cache()


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    async with app.amq:
        following = asyncio.create_task(cache.follow(app.amq))
        # If the loop fails, the cache is bypassed, and the event loop logs the error.
        following.add_done_callback(lambda task: task.cancelled() or task.result())
        yield
        following.cancel()
        with suppress(asyncio.CancelledError):
            await following


api = FastAPI(lifespan=lifespan)


@api.exception_handler(OperationalError)
def unavailable(request: Request, error: Exception) -> Response:
    return Response("the database is unavailable", 503)


@api.put("/prices/{id}", status_code=204)
def change(id: Number, name: str, cents: Number) -> None:
    save(id, name, cents)


@api.get("/prices/{id}")
async def read(id: Number) -> dict[str, Any]:
    price, is_cached = await cache.get(id)
    if price is None:
        raise HTTPException(404)
    return price | {"cached": is_cached, "process": os.getpid()}


@api.get("/")
def view() -> FileResponse:
    return FileResponse(Path(__file__).with_name("view.html"))


@api.get("/events")
async def events(
    last_event_id: Annotated[str | None, Header()] = None, after: str | None = None
) -> StreamingResponse:
    try:
        items = app.amq.follow("prices", after=last_event_id or after, heartbeat="15s")
    except mqlite.InvalidArgument:  # Start over, or the page would send this id forever.
        items = app.amq.follow("prices", heartbeat="15s")

    async def stream() -> AsyncIterator[str]:
        yield f"retry: 500\nevent: process\ndata: {os.getpid()}\n\n"
        async for item in items:
            item = checked(item)
            data = json.dumps(await asyncio.to_thread(load_for, item))
            yield f"id: {item.position}\nevent: {item.kind}\ndata: {data}\n\n"

    headers = {"X-Accel-Buffering": "no"}  # Otherwise nginx holds the events back.
    return StreamingResponse(stream(), headers=headers, media_type="text/event-stream")


def load_for(item: mqlite.Broadcast) -> object:
    """Reads the database, because the cache's own loop may not have got this item yet."""
    if item.kind == "reset":
        return load_all()
    return load(item.value["id"]) if item.kind == "value" else None
