"""pgmq's side. It has no worker, so a loop reads and deletes batches of 100."""

from __future__ import annotations

import asyncio

import asyncpg
import psycopg
from pgmq import install

from bench.round_trips import run as rows
from bench.round_trips.marks import mark
from bench.round_trips.run import Drain, Run

SEND = "SELECT pgmq.send('unused', '{}'::jsonb)"


def measure(run: Run) -> None:
    wait = asyncio.new_event_loop().run_until_complete
    with psycopg.connect(run.near_url) as connection:
        install.install_pgmq_from_sql(conn=connection)
    near = wait(asyncpg.connect(run.near_url))
    wait(near.execute("SELECT pgmq.create('unused'), pgmq.create('work')"))
    far = None

    def open_and_send(_: int) -> None:
        nonlocal far
        far = wait(asyncpg.connect(run.client_url))
        wait(far.fetch(SEND))

    async def send_and_consume(drain: Drain) -> None:
        await near.execute("SELECT pgmq.send_batch('work', $1::jsonb[])", ["{}"] * drain.count)
        worker = await asyncpg.connect(run.worker_url)
        while messages := await worker.fetch("SELECT msg_id FROM pgmq.read('work', 30, 100)"):
            for _ in messages:
                mark(drain.name)
            ids = [each["msg_id"] for each in messages]
            await worker.fetch("SELECT pgmq.delete('work', $1::bigint[])", ids)

    run.call(rows.OPEN, open_and_send, times=1)
    run.call(rows.ENQUEUE, lambda _: wait(far.fetch(SEND)))
    wait(far.execute("BEGIN"))
    run.call(rows.IN_TRANSACTION, lambda _: wait(far.fetch(SEND)))
    wait(far.execute("ROLLBACK"))
    run.drain(rows.SUBSCRIBED, lambda drain: wait(send_and_consume(drain)))
