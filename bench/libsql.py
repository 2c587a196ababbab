"""How many round trips to a libSQL server each operation takes, and what many callers reach when each
of these takes 30 ms more.

.venv/bin/python -m bench.libsql
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import mqlite
from bench.harness import Result, print_table
from mqlite.clock import ManualClock
from support import libsql
from support.libsql import HranaServer

DELAY_S: Final = 0.03
CALLERS: Final = 64
SENDS: Final = 6_400
LEAST: Final = 1_000


def round_trips(mq: mqlite.Embedded) -> Iterator[tuple[str, int]]:
    """Of each operation, on a queue that is known."""
    server: Any = mq.core.store
    server = server.server

    def count(work: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        nonlocal trips
        before = server.round_trips
        answer = work(*arguments, **named)
        trips = server.round_trips - before
        return answer

    trips = 0
    mq.create_queue("q")
    mq.create_queue("groups", ordering_mode="group_fifo")
    mq.subscribe("topic", "one")
    mq.subscribe("topic", "two")
    mq.send("groups", "first", group_id="g")
    for queue in ("q", "topic"):
        mq.send(queue, "first")
    mq.maintain()
    count(mq.send, "q", "x")
    yield "`send`, `send_batch`, `schedule`", trips
    count(mq.send_batch, "q", ["x"] * 100)
    assert trips == 1
    count(mq.send, "groups", "x", group_id="g")
    yield "`send` to a group", trips
    count(mq.send, "topic", "x")
    yield "`send` to a topic with two subscriptions", trips
    [message] = count(mq.receive, "q")
    yield "`receive`, of any number", trips
    count(message.renew)
    yield "`renew`, `renew_batch`", trips
    count(message.complete)
    yield "`complete`", trips
    many = count(mq.receive, "q", max_messages=50)
    assert trips == 1
    count(mq.complete_batch, "q", many)
    yield "`complete_batch`", trips
    [grouped] = mq.receive("groups")
    count(grouped.complete)
    yield "`complete` in a group", trips
    for verb in ("abandon", "release", "reject", "defer"):
        [message] = mq.receive("q")
        count(getattr(message, verb))
        yield f"`{verb}`", trips
    count(mq.redrive, "q")
    yield "`redrive`", trips
    count(mq.stats, "q")
    yield "`stats`", trips
    count(mq.peek, "q")
    yield "`peek`", trips
    mq.create_queue("last")
    count(mq.create_queue, "another")
    yield "`create_queue`", trips


def by_threads(url: str) -> float:
    """Sends a second."""
    with mqlite.open(url) as mq, ThreadPoolExecutor(CALLERS) as threads:
        mq.send("q", "x")
        started = time.perf_counter()
        list(threads.map(lambda _: mq.send("q", "x"), range(SENDS)))
        return SENDS / (time.perf_counter() - started)


def by_tasks(url: str) -> float:
    """Sends a second."""

    async def send() -> float:
        async with await mqlite.open_async(url) as mq:
            await mq.send("q", "x")
            left = iter(range(SENDS))

            async def work() -> None:
                for _ in left:
                    await mq.send("q", "x")

            started = time.perf_counter()
            await asyncio.gather(*(work() for _ in range(CALLERS)))
            return SENDS / (time.perf_counter() - started)

    return asyncio.run(send())


def rates(server: HranaServer) -> Iterator[Result]:
    """With the delay."""
    server.delay_s = DELAY_S
    for name, measure in (("threads", by_threads), ("tasks", by_tasks)):
        rate = measure(server.url)
        yield Result(
            f"sends of {CALLERS} {name}, {DELAY_S * 1000:.0f} ms added to each round trip",
            f"{rate:,.0f}/s",
            f"at least {LEAST:,}/s",
            rate >= LEAST,
        )


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        libsql.sqlite_server(Path(folder) / "remote.db") as server,
    ):
        print("| operation | round trips |\n|---|---|")
        with mqlite.open(server.url, clock=ManualClock()) as mq:  # nothing else runs
            for operation, trips in round_trips(mq):
                print(f"| {operation} | {trips} |")
        print()
        print_table([*rates(server)])


if __name__ == "__main__":
    main()
