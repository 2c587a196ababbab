"""What jobs cost in a large database, and with many worker processes.

    python -m bench.scale sizes 10000 1000000 10000000 [--store file]
    python -m bench.scale processes 1 2 4 8 16 32

Half of a size's jobs are completed and retained, and half wait. Processor time is that of this
process and the server together; unlike elapsed time it changes little on a busy machine.
"""

from __future__ import annotations

import argparse
import os
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import psycopg

import mqlite
from bench import usage
from bench.peers.contenders import ours
from bench.peers.trial import Trial
from support.cluster import Cluster

BODY = b"x" * 100
OVERDUE = 2000
"""Retained jobs that the retention pass finds."""
_NUMBERS = (
    "WITH RECURSIVE numbers (n) AS (SELECT {} UNION ALL SELECT n + 1 FROM numbers WHERE n < {})"
)
_ID = "'00000000-0000-7000-8000-' || (100000000000 + n)"
"""Ascending like real ids, and as long."""


@contextmanager
def database(store: str) -> Iterator[tuple[str, Any, list[int]]]:
    """A location, a connection of the driver to it, and the process ids that work on it."""
    if store == "file":
        with tempfile.TemporaryDirectory() as folder:
            path = str(Path(folder, "mq.db"))
            mqlite.open(path).close()
            with closing(sqlite3.connect(path, isolation_level=None)) as connection:
                yield path, connection, [os.getpid()]
    else:
        with Cluster() as cluster, psycopg.connect(cluster.url, autocommit=True) as connection:
            yield cluster.url, connection, [os.getpid(), cluster.pid]


def fill(location: str, connection: Any, size: int) -> None:
    """Copy one completed and one waiting job by SQL."""
    with mqlite.open(location) as mq:
        mq.create_queue("q")
        mq.enqueue("q", BODY)
        mq.receive("q")[0].complete(result=1)
        mq.enqueue("q", BODY)

    def copy(table: str, seq: int, first: int, last: int) -> None:
        forget_at = f"CASE WHEN n < {3 + OVERDUE} THEN 1 ELSE forget_at END"
        copy_row(connection, table, seq, range(first, last + 1), forget_at=forget_at)

    copy("mqlite_jobs", 1, 3, size // 2)
    copy("mqlite_jobs", 2, size // 2 + 1, size)
    copy("mqlite_messages", 2, size // 2 + 1, size)
    finish_filling(connection, size)


def copy_row(connection: Any, table: str, seq: int, numbers: range, **changed: str) -> None:
    """Copies a row for each number `n`. `changed` has SQL for the columns that differ."""
    names = [each[0] for each in connection.execute(f"SELECT * FROM {table} LIMIT 0").description]
    changed |= {"seq": "n", "workflow": "n", "job_id": _ID}
    values = ", ".join(changed.get(name, name) for name in names)
    connection.execute(
        f"INSERT INTO {table} {_NUMBERS.format(numbers[0], numbers[-1])}"
        f" SELECT {values} FROM numbers, (SELECT * FROM {table} WHERE seq = {seq} LIMIT 1) AS one"
    )


def finish_filling(connection: Any, size: int) -> None:
    if isinstance(connection, sqlite3.Connection):
        connection.execute(
            f"UPDATE sqlite_sequence SET seq = {size} WHERE name = 'mqlite_messages'"
        )
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    else:
        connection.execute(f"SELECT setval('mqlite_messages_seq_seq', {size})")
        connection.execute("VACUUM ANALYZE")
        connection.execute("CHECKPOINT")


def work(mq: mqlite.Embedded) -> dict[str, tuple[Callable[[], object], int, int]]:
    """By name: a call, how often it is made, and the jobs or pages that each handles."""

    def drain(limit: int) -> None:
        messages = mq.receive("q", max_messages=limit)
        mq.complete_batch("q", messages, results=[1] * len(messages))

    return {
        "retention, per job": (mq.maintain, 1, OVERDUE),
        "enqueue": (lambda: mq.enqueue("q", BODY), 500, 1),
        "enqueue 100, per job": (
            lambda: mq.enqueue_batch([mqlite.job("q", BODY) for _ in range(100)]),
            30,
            100,
        ),
        "claim and complete": (lambda: drain(1), 300, 1),
        "claim and complete 100, per job": (lambda: drain(100), 30, 100),
        "list the newest 100": (lambda: mq.list_jobs("q"), 20, 1),
        "list 100 completed": (lambda: mq.list_jobs("q", state="completed"), 20, 1),
        "list running": (lambda: mq.list_jobs("q", state="running"), 20, 1),
        "count the queue": (lambda: mq.stats("q"), 3, 1),
    }


def measure_size(store: str, size: int) -> dict[str, str]:
    found = {}
    with database(store) as (location, connection, pids):
        fill(location, connection, size)
        if store == "file":
            on_disk = Path(location).stat().st_size
        else:
            [(on_disk,)] = connection.execute(
                "SELECT pg_total_relation_size('mqlite_jobs') + pg_total_relation_size('mqlite_messages')"
            )
        # With its own clock the queue runs no maintenance in the background.
        with mqlite.open(location, clock=mqlite.ManualClock(time.time_ns() // 1_000_000)) as mq:
            for name, (call, times, jobs) in work(mq).items():
                cpu, started = usage.cpu_seconds(pids), time.perf_counter()
                for _ in range(times):
                    call()
                took = 1e6 * (time.perf_counter() - started) / (times * jobs)
                cpu = 1e6 * (usage.cpu_seconds(pids) - cpu) / (times * jobs)
                found[name] = f"{cpu:,.0f} ({took:,.0f})"
    return found | {"bytes on disk per job": f"{on_disk / size:.0f}"}


def measure_processes(processes: int, jobs: int) -> dict[str, str]:
    figures = {}
    for measurement in (Trial.drain, Trial.paced):
        with ExitStack() as stack:
            figures |= measurement(Trial(ours("postgres", processes), stack, 4, jobs))
    rows = {
        "drain, tasks/s": "drain",
        "drain, CPU of workers and server per task, µs": "drain_us",
        "drain, CPU of the server per task, µs": "drain_server_us",
        "drain, WAL bytes per task": "drain_wal",
        "drain, connections": "drain_connections",
        "100 tasks/s, CPU of the server per task, µs": "paced_server_us",
        "100 tasks/s, WAL bytes per task": "paced_wal",
        "100 tasks/s, connections": "paced_connections",
        "idle, CPU of the server per second, µs": "idle_server_us",
    }
    return {name: f"{figures[key]:,.0f}" for name, key in rows.items()}


def print_columns(corner: str, columns: dict[str, dict[str, str]]) -> None:
    print(f"| {corner} |", " | ".join(columns), "|")
    print("|---" * (1 + len(columns)) + "|")
    for row in next(iter(columns.values())):
        print(f"| {row} |", " | ".join(column[row] for column in columns.values()), "|")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("what", choices=("sizes", "processes"))
    parser.add_argument("numbers", type=int, nargs="+")
    parser.add_argument("--store", action="append", choices=("file", "postgres"))
    parser.add_argument("--jobs", type=int, default=20_000, help="waiting before a drain")
    options = parser.parse_args()
    if options.what == "processes":
        found = {str(number): measure_processes(number, options.jobs) for number in options.numbers}
        print_columns("worker processes", found)
    elif min(options.numbers) < 5 * OVERDUE:
        parser.error(f"a size must be at least {5 * OVERDUE}")
    else:
        stores = options.store or ("file", "postgres")
        found = {f"{s}, {n:,}": measure_size(s, n) for s in stores for n in options.numbers}
        print_columns("µs of CPU (elapsed)", found)


if __name__ == "__main__":
    main()
