"""pgqueuer's side, on asyncpg, with its default batch size. Run as a module, this is its worker."""

from __future__ import annotations

import asyncio
import json
import os

import asyncpg
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.models import Job
from pgqueuer.queries import Queries

from bench.round_trips import run as rows
from bench.round_trips.marks import mark
from bench.round_trips.run import Drain, Run

LIMITS = {"plain": 0, "limited": 4, "single": 1}


async def work() -> None:
    async def run_job(job: Job) -> None:
        mark(*json.loads(job.payload))  # It blocks, so that one task runs at a time.

    queuer = PgQueuer(AsyncpgDriver(await asyncpg.connect(os.environ["BENCH_URL"])))
    for name, limit in LIMITS.items():
        queuer.entrypoint(name, concurrency_limit=limit)(run_job)
    await queuer.run()


def measure(run: Run) -> None:
    wait = asyncio.new_event_loop().run_until_complete
    near = Queries(AsyncpgDriver(wait(asyncpg.connect(run.near_url))))
    wait(near.install())
    connection = far = None

    def open_and_enqueue(_: int) -> None:
        nonlocal connection, far
        connection = wait(asyncpg.connect(run.client_url))
        far = Queries(AsyncpgDriver(connection))
        wait(far.enqueue("unused", b""))

    def enqueue_all(name: str, drain: Drain) -> None:
        payloads = [json.dumps([drain.name, drain.seconds]).encode()] * drain.count
        wait(near.enqueue([name] * drain.count, payloads, [0] * drain.count))

    run.call(rows.OPEN, open_and_enqueue, times=1)
    run.call(rows.ENQUEUE, lambda _: wait(far.enqueue("unused", b"")))
    run.call(rows.UNIQUE, lambda n: wait(far.enqueue("unused", b"", dedupe_key=str(n))))
    wait(connection.execute("BEGIN"))
    run.call(rows.IN_TRANSACTION, lambda _: wait(far.enqueue("unused", b"")))
    wait(connection.execute("ROLLBACK"))
    enqueue_all("plain", Drain(rows.START, 1))
    with run.started_worker(__name__):
        for drain, name in (
            (rows.QUICK, "plain"),
            (rows.SHORT, "plain"),
            (rows.LIMITED, "limited"),
            (rows.GROUPED, "single"),
        ):
            run.drain(drain, lambda drain, name=name: enqueue_all(name, drain))


if __name__ == "__main__":
    asyncio.run(work())
