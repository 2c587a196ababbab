"""How many round trips to a libSQL server each operation takes, and what many callers reach when each
of these takes 30 ms more. A last table has the goals for a broker whose database is 20 ms away.

.venv/bin/python -m bench.libsql
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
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
BROKER_DELAY_S: Final = 0.02
BROKER_SENDERS: Final = 16
BROKER_SENDING_S: Final = 5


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


def send_through_broker(client: mqlite.Client, queue: str) -> float:
    """Returns the sends a second of several threads."""

    def send(sender: int) -> int:
        count = 0
        while time.perf_counter() < started + BROKER_SENDING_S:
            with suppress(mqlite.Unavailable):
                client.send(queue, "x", message_id=f"{sender}-{count}")
                count += 1
        return count

    client.send(queue, "first")
    with ThreadPoolExecutor(BROKER_SENDERS) as threads:
        started = time.perf_counter()
        return sum(threads.map(send, range(BROKER_SENDERS))) / (time.perf_counter() - started)


def broker_goals(server: HranaServer) -> Iterator[Result]:
    with (
        mqlite.open(server.url, clock=ManualClock()) as mq,
        mq.serving(tokens=["t"]) as url,
        mqlite.connect(url, token="t") as client,
    ):
        server.delay_s = 0
        client.create_queue("plain")
        client.create_queue("deduplicated", dedup_window="10m")
        client.create_queue("empty")
        mq.maintain()
        server.delay_s = BROKER_DELAY_S
        for queue, least in (("plain", 350), ("deduplicated", 120)):
            rate = send_through_broker(client, queue)
            name = f"{queue} sends of {BROKER_SENDERS} threads through a broker"
            yield Result(name, f"{rate:,.0f}/s", f"at least {least}/s", rate >= least)
        client.receive("empty")
        store: Any = mq.core.store
        before = store.server.round_trips
        client.receive("empty", max_messages=8)
        trips = store.server.round_trips - before
        yield Result("round trips of a client's empty receive", str(trips), "at most 2", trips <= 2)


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
        print()
        print_table([*broker_goals(server)])


if __name__ == "__main__":
    main()
