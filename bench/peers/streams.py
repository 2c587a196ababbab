"""The statements that PostgreSQL runs for a job's events and their readers, next to DBOS's streams.

Install what `bench.peers.steps` needs, and run `python -m bench.peers.streams`.

Each library gets a new server, and one process that works and reads. `pg_stat_statements` counts every
statement, also BEGIN, COMMIT and background polling.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from importlib import import_module

import psycopg

EVENTS, INTERVAL_S, IDLE_READERS, IDLE_S = 1000, 0.01, 200, 40


async def measure(library: str) -> None:
    """Runs in the measured process."""
    flows = import_module(f"bench.peers.apps.{library}_steps")
    admin = psycopg.connect(os.environ["BENCH_URL"], autocommit=True)
    admin.execute("CREATE EXTENSION pg_stat_statements")

    def count() -> float:
        [(calls,)] = admin.execute("SELECT sum(calls) FROM pg_stat_statements").fetchall()
        return float(calls)

    async def idle_rate() -> float:
        await asyncio.sleep(3)
        before = count()
        await asyncio.sleep(IDLE_S)
        return (count() - before) / IDLE_S

    await asyncio.to_thread(flows.start, 1)
    await flows.read_stream(await flows.start_stream(10, INTERVAL_S))
    before, began = count(), time.monotonic()
    assert await flows.read_stream(await flows.start_stream(EVENTS, INTERVAL_S)) == EVENTS
    figures = {"rate": EVENTS / (time.monotonic() - began), "event": (count() - before) / EVENTS}
    silent = [await flows.start_stream(0, 0) for _ in range(IDLE_READERS)]
    figures["none"] = await idle_rate()
    readers = [asyncio.create_task(flows.read_stream(each)) for each in silent]
    figures["idle"] = await idle_rate()
    assert not any(reader.done() for reader in readers)
    print(json.dumps(figures), flush=True)
    os._exit(0)  # Neither library should be shut down with so many waiting jobs.


def in_new_process(library: str) -> dict[str, float]:
    from support.cluster import Cluster

    env = {k: v for k, v in os.environ.items() if not k.startswith(("DBOS", "OTEL", "MQLITE"))}
    with Cluster(shared_preload_libraries="pg_stat_statements") as cluster:
        command = [sys.executable, "-m", "bench.peers.streams", library]
        output = subprocess.check_output(command, env=env | {"BENCH_URL": cluster.url}, text=True)
    figures: dict[str, float] = json.loads(output.splitlines()[-1])
    return figures


def main() -> None:
    if sys.argv[1:]:
        asyncio.run(measure(sys.argv[1]))
    ours, theirs = in_new_process("mqlite"), in_new_process("dbos")
    rows = {
        "rate": "events a second",
        "event": "statements an event, with one reader",
        "none": "statements a second without a reader",
        "idle": f"statements a second with {IDLE_READERS} idle readers",
    }
    print("| | mqlite | DBOS |\n|---|---|---|")
    for key, name in rows.items():
        print(f"| {name} | {ours[key]:.1f} | {theirs[key]:.1f} |")


main()
