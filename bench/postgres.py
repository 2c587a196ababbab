"""The store on PostgreSQL beside two job queues that live there, and beside bare inserts.

.venv/bin/python -m pip install --group bench
.venv/bin/python -m bench.postgres

All use one server, whose commits reach the disk, in alternating rounds; each peer as its own
documentation has it where it is to be fast.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import re
import statistics
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import asyncpg
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver, AsyncpgPoolDriver
from pgqueuer.queries import Queries
from pgqueuer.types import QueueExecutionMode
from procrastinate import App, PsycopgConnector

import mqlite
from support.cluster import Cluster

BODY: Final = b"x" * 200
WORKERS: Final = (1, 8, 32)
BATCH: Final = 100
CONNECTIONS: Final = 16
"""Of each peer that sends."""

Send = Callable[[], Awaitable[object]]
Drain = Callable[[int], Awaitable[object]]


class Party(ABC):
    """A queue, as far as it is measured."""

    tables: str

    @abstractmethod
    async def open(self, url: str, stack: AsyncExitStack) -> None:
        """Get ready, until the stack is closed."""

    @abstractmethod
    async def send(self) -> object:
        """One message, durable."""

    @abstractmethod
    async def send_many(self, number: int) -> object:
        """So many messages in one call."""

    @abstractmethod
    async def drain_in_batches(self, size: int) -> None:
        """Claim and complete all there is, so many at a time."""

    @abstractmethod
    def drains(self) -> dict[str, Drain]:
        """The ways in which so many workers claim and complete all there is."""


class Ours(Party):
    tables = "ours.mqlite_messages, ours.mqlite_payloads, ours.mqlite_receipts"

    async def open(self, url: str, stack: AsyncExitStack) -> None:
        self._mq = await mqlite.open_async(f"{url}&schema=ours")
        stack.push_async_callback(self._mq.close)
        await self._mq.create_queue("q")

    async def send(self) -> object:
        return await self._mq.send("q", BODY)

    async def send_many(self, number: int) -> object:
        return await self._mq.send_batch("q", [BODY] * number)

    def drains(self) -> dict[str, Drain]:
        return {
            "ours": self._by_tasks,
            "ours, threads": self._by_threads,
            "ours, receiver": self._by_receiver,
        }

    async def drain_in_batches(self, size: int) -> None:
        while found := await self._mq.receive("q", max_messages=size):
            await self._mq.complete_batch("q", found)

    async def _by_tasks(self, workers: int) -> None:
        async def work() -> None:
            while found := await self._mq.receive("q"):
                await found[0].complete()

        await asyncio.gather(*(work() for _ in range(workers)))

    async def _by_threads(self, workers: int) -> None:
        mq = self._mq.blocking()

        def work() -> None:
            while found := mq.receive("q"):
                found[0].complete()

        with ThreadPoolExecutor(workers) as threads:
            loop = asyncio.get_running_loop()
            await asyncio.gather(*(loop.run_in_executor(threads, work) for _ in range(workers)))

    async def _by_receiver(self, workers: int) -> None:
        left = (await self._mq.stats("q")).total
        receiver = self._mq.receiver("q", concurrency=workers)

        async def handle(message: mqlite.AsyncDelivery) -> None:
            nonlocal left
            left -= 1
            if not left:
                receiver.stop()

        await receiver.run(handle)


class Procrastinate(Party):
    tables = "procrastinate_jobs CASCADE"

    async def open(self, url: str, stack: AsyncExitStack) -> None:
        connector = PsycopgConnector(conninfo=url, min_size=CONNECTIONS, max_size=CONNECTIONS)
        self._app = App(connector=connector)
        await stack.enter_async_context(self._app.open_async())
        await self._app.schema_manager.apply_schema_async()
        self._task = self._app.task(_nothing, name="nothing")

    async def send(self) -> object:
        return await self._task.defer_async(body=BODY.decode())

    async def send_many(self, number: int) -> object:
        return await self._task.batch_defer_async(*[{"body": BODY.decode()}] * number)

    def drains(self) -> dict[str, Drain]:
        return {"procrastinate": self.drain_in_batches}

    async def drain_in_batches(self, workers: int) -> None:
        await self._app.run_worker_async(
            concurrency=workers, wait=False, install_signal_handlers=False
        )


async def _nothing(body: str) -> None:
    pass


class Pgqueuer(Party):
    tables = "pgqueuer, pgqueuer_log"

    async def open(self, url: str, stack: AsyncExitStack) -> None:
        self._url = url
        pool = await asyncpg.create_pool(url, min_size=CONNECTIONS, max_size=CONNECTIONS)
        stack.push_async_callback(pool.close)
        self._queries = Queries(AsyncpgPoolDriver(pool))
        await self._queries.install()

    async def send(self) -> object:
        return await self._queries.enqueue("nothing", BODY)

    async def send_many(self, number: int) -> object:
        return await self._queries.enqueue(["nothing"] * number, [BODY] * number, [0] * number)

    def drains(self) -> dict[str, Drain]:
        return {"pgqueuer": self.drain_in_batches}

    async def drain_in_batches(self, workers: int) -> None:
        connection = await asyncpg.connect(self._url)
        worker = PgQueuer(AsyncpgDriver(connection))

        @worker.entrypoint("nothing")
        async def nothing(job: Any) -> None:
            pass

        await worker.run(batch_size=workers, mode=QueueExecutionMode.drain)
        await connection.close()


Measure = Callable[[], Awaitable[float]]
"""One round; answers messages a second."""


class Bench:
    """What is measured, by the row and column of the table."""

    def __init__(self, url: str, programs: Path, seconds: float) -> None:
        self.measures: dict[tuple[str, str], Measure] = {}
        self._url = url
        self._programs = programs
        self._seconds = seconds

    async def open(self, stack: AsyncExitStack) -> None:
        self._connection = await asyncpg.connect(self._url)
        stack.push_async_callback(self._connection.close)
        await self._connection.execute("CREATE TABLE bare (id bigserial PRIMARY KEY, body text)")
        self.measures["single sends, 64 callers", "bare inserts (pgbench)"] = self._bare
        for name, party in (
            ("ours", Ours()),
            ("procrastinate", Procrastinate()),
            ("pgqueuer", Pgqueuer()),
        ):
            await party.open(self._url, stack)
            many = partial(party.send_many, BATCH)
            self._add("single sends, 64 callers", name, self._sends, party.send, 64, 1)
            self._add(f"batches of {BATCH}, 4 callers", name, self._sends, many, 4, BATCH)
            for workers in WORKERS:
                for way, drain in party.drains().items():
                    row = f"claim and complete, {workers} worker{'s' * (workers > 1)}"
                    self._add(row, way, self._drain, party, drain, workers)
            drain = party.drain_in_batches
            self._add(f"the same in batches of {BATCH}", name, self._drain, party, drain, BATCH)

    def _add(self, row: str, column: str, measure: Callable[..., Any], *about: Any) -> None:
        self.measures[row, column] = partial(measure, *about)

    async def _sends(self, send: Send, callers: int, at_once: int) -> float:
        started = time.perf_counter()
        sent = 0

        async def call() -> None:
            nonlocal sent
            while time.perf_counter() - started < self._seconds:
                await send()
                sent += at_once

        await asyncio.gather(*(call() for _ in range(callers)))
        return sent / (time.perf_counter() - started)

    async def _drain(self, party: Party, drain: Drain, workers: int) -> float:
        """How long it takes depends on who it is, and is unknown: a short try tells it."""
        rate, messages = 0.0, 200
        while True:
            await self._connection.execute(f"TRUNCATE {party.tables}")
            for _ in range(messages // BATCH):
                await party.send_many(BATCH)
            started = time.perf_counter()
            await drain(workers)
            took = time.perf_counter() - started
            rate = messages / took
            if took >= self._seconds / 2:
                return rate
            messages = max(int(rate * self._seconds), 2 * messages) // BATCH * BATCH

    async def _bare(self) -> float:
        """Single inserts of as many clients, each a transaction."""
        return await asyncio.to_thread(self._pgbench)

    def _pgbench(self) -> float:
        with tempfile.NamedTemporaryFile("w", suffix=".sql") as script:
            script.write(f"INSERT INTO bare (body) VALUES ('{BODY.decode()}');\n")
            script.flush()
            options = ["-n", "-M", "prepared", "-c", "64", "-j", "2", "-T", f"{self._seconds:.0f}"]
            command = [self._programs / "pgbench", *options, "-f", script.name, self._url]
            told = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        found = re.search(r"tps = ([\d.]+)", told)
        assert found is not None
        return float(found[1])


async def measure(rounds: int, seconds: float, only: str) -> dict[tuple[str, str], list[float]]:
    rates: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    with Cluster(max_connections=300) as server:
        async with AsyncExitStack() as stack:
            bench = Bench(server.url, server.programs, seconds)
            await bench.open(stack)
            for _ in range(rounds):
                for cell, one in sorted(bench.measures.items()):
                    if re.search(only, ": ".join(cell)):
                        rates[cell].append(await one())
                        print(*cell, f"{rates[cell][-1]:,.0f}", sep="; ", file=sys.stderr)
    return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each measurement")
    parser.add_argument("--only", default="", help="a pattern for 'row: column'")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    rates = asyncio.run(measure(options.rounds, options.seconds, options.only))
    rows: defaultdict[str, list[str]] = defaultdict(list)
    for (row, column), found in rates.items():
        rows[row].append(f"{column} {statistics.median(found):,.0f}")
    print("| messages/s | |\n|---|---|")
    for row, cells in rows.items():
        print(f"| {row} | {', '.join(cells)} |")


if __name__ == "__main__":
    main()
