"""The flows of `bench.peers.steps` and `bench.peers.streams` on DBOS, with its telemetry off."""

import asyncio
import os
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from dbos import DBOS
from sqlalchemy import Engine, event

from bench.peers.apps import URL

_pool: ThreadPoolExecutor
_loop = asyncio.new_event_loop()


@event.listens_for(Engine, "connect")
def _like_mqlite(connection: Any, _: Any) -> None:
    if isinstance(connection, sqlite3.Connection):
        connection.execute("PRAGMA journal_mode = WAL")
        level = "NORMAL" if os.environ.get("MQLITE_SYNC") == "OFF" else "FULL"
        connection.execute(f"PRAGMA synchronous = {level}")


@DBOS.step()
def nothing(number: int) -> int:
    return number


@DBOS.workflow()
def flow(steps: int) -> None:
    for number in range(steps):
        nothing(number)


@DBOS.workflow()
async def wait() -> None:
    """Async, because a sync workflow would hold a thread while it waits."""
    await DBOS.recv_async("approved", timeout_seconds=3 * 24 * 3600)


@DBOS.step()
def write_tokens(count: int, interval_s: float) -> None:
    began = time.monotonic()
    for number in range(count):
        time.sleep(max(began + number * interval_s - time.monotonic(), 0))
        DBOS.write_stream("tokens", {"text": f"token {number}"})


@DBOS.workflow()
def stream(count: int, interval_s: float) -> None:
    """A write inside a step is the cheaper kind, because DBOS stores no checkpoint for it."""
    write_tokens(count, interval_s)
    DBOS.close_stream("tokens")


def start(concurrency: int) -> None:
    global _pool
    _pool = ThreadPoolExecutor(concurrency)
    url = URL if "://" in URL else f"sqlite:///{URL}"
    DBOS(
        config={
            "name": "bench",
            "system_database_url": url,
            "enable_otlp": False,
            "log_level": "ERROR",
        }
    )
    DBOS.launch()
    threading.Thread(target=_loop.run_forever, daemon=True).start()


def run_flows(count: int, steps: int) -> None:
    [*_pool.map(flow, [steps] * count)]


def add_waiting(count: int) -> None:
    async def start_all() -> None:
        for _ in range(count):
            await DBOS.start_workflow_async(wait)

    asyncio.run_coroutine_threadsafe(start_all(), _loop).result()


async def start_stream(count: int, interval_s: float) -> str:
    """A stream without events stays open."""
    if count:
        return (await asyncio.to_thread(DBOS.start_workflow, stream, count, interval_s)).workflow_id
    return (await DBOS.start_workflow_async(wait)).workflow_id


async def read_stream(workflow_id: str) -> int:
    return len([value async for value in DBOS.read_stream_async(workflow_id, "tokens")])
