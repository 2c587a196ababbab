"""What the console's pages cost in a large database, and what recording attempts costs a worker.

    python -m bench.activity [pages|drain] [--store file] [--store postgres]

A page is all requests that the console makes for it, in process. The first load also waits for the
counts that later loads reuse, and is shown separately.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import mqlite
from bench import scale
from bench.harness import Result, print_table, side_by_side
from mqlite.requests import activity, jobs, receiving, reports

SIZES = (100_000, 1_000_000)
DRAINED = 20_000

TASKS = """
import mqlite
workers = mqlite.Workers()
workers.worker("q")(lambda message: None)
"""
UNRECORDED = """
import sys
from mqlite.cli import main
from mqlite.receiver.dispatcher.heartbeats import Heartbeats
Heartbeats.record_attempt = Heartbeats._report = lambda *_, **__: None
sys.exit(main())
"""


def pages(job: str) -> dict[str, list[Any]]:
    return {
        "overview": [reports.History(), reports.ObserveRecent(), activity.ListFailureGroups()],
        "queue": [receiving.Peek(queue="q", max=50, explain=True, newest_first=True)],
        "jobs": [jobs.FindJobs(limit=50)],
        "running jobs": [jobs.FindJobs(state="running", limit=50)],
        "scheduled jobs": [jobs.FindJobs(state="scheduled", limit=50)],
        "jobs of a rare task": [jobs.FindJobs(task="rare", limit=50)],
        "job": [jobs.GetJob(id=job), jobs.ListJobs(workflow=job), activity.ListAttempts(id=job)],
        "failures": [activity.ListFailureGroups()],
        "tasks": [activity.ListTaskStats()],
        "workers": [activity.ListWorkers()],
    }


def page_times(store: str, size: int) -> dict[str, tuple[float, float]]:
    """Milliseconds for the first load of each page, and the median of later ones."""
    found = {}
    with scale.database(store) as (location, connection, _):
        scale.fill(location, connection, size)
        connection.execute(
            "UPDATE mqlite_messages SET state = 'dead_lettered', dead_letter_reason = 'Failed'"
            " WHERE seq % 2 = 0"
        )
        connection.execute(
            "UPDATE mqlite_jobs SET phase = 'failed' WHERE seq % 2 = 0 AND phase = 'open'"
        )
        if store != "file":
            connection.execute("VACUUM ANALYZE")
        with mqlite.open(location, clock=mqlite.ManualClock(time.time_ns() // 1_000_000)) as mq:
            for name, requests in pages(mq.receive("q")[0].job_id).items():
                mq.core.recent_counts.clear()
                times = []
                for _ in range(10):
                    started = time.perf_counter()
                    for request in (reports.ListRecentStats(), *requests):
                        mq.do(request)
                    times.append(1000 * (time.perf_counter() - started))
                found[name] = times[0], statistics.median(times[1:])
    return found


def measure_pages(store: str) -> list[Result]:
    small, large = (page_times(store, size) for size in SIZES)
    results = []
    for name, (first, later) in large.items():
        ratio = later / small[name][1]
        value = (
            f"{ratio:.2f} ({later:.1f} ms beside {small[name][1]:.1f};"
            f" first load {first:,.0f} beside {small[name][0]:,.0f})"
        )
        results.append(
            Result(f"{store}: {name}, 10 times the jobs", value, "at most 2", ratio <= 2)
        )
    return results


def drain_rate(store: str, *, recorded: bool) -> float:
    """Jobs a second, from the first that ended to the last."""
    with (
        scale.database(store) as (location, _, _),
        tempfile.TemporaryDirectory() as folder,
        mqlite.open(location) as mq,
    ):
        Path(folder, "tasks.py").write_text(TASKS)
        mq.create_queue("q")
        enqueued = [
            job
            for _ in range(DRAINED // 1000)
            for job in mq.enqueue_batch([mqlite.job("q", subject="task") for _ in range(1000)])
        ]
        program = ["-m", "mqlite"] if recorded else ["-c", UNRECORDED]
        command = [sys.executable, *program, "worker", "tasks:workers", "--log-level", "warning"]
        environment = os.environ | {"MQLITE_DB": location}
        with subprocess.Popen(
            command, cwd=folder, env=environment, stdout=subprocess.DEVNULL
        ) as worker:
            try:
                last = mq.get_job(enqueued[-1], wait="5m")
            finally:
                worker.terminate()
        assert bool(mq.attempts(last)[0].worker) == recorded
        return 1000 * DRAINED / (last.finished_at_ms - mq.get_job(enqueued[0]).finished_at_ms)


def measure_drain(store: str) -> list[Result]:
    return [
        side_by_side(
            f"{store}: drain with recording / without",
            lambda: drain_rate(store, recorded=False),
            lambda: drain_rate(store, recorded=True),
            rounds=5,
            least=0.9,
        )
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", nargs="?", choices=("pages", "drain"))
    parser.add_argument("--store", action="append", choices=("file", "postgres"))
    options = parser.parse_args()
    results = []
    for store in options.store or ("file", "postgres"):
        for name, measure in (("pages", measure_pages), ("drain", measure_drain)):
            if options.what in (None, name):
                results += measure(store)
    print_table(results)


if __name__ == "__main__":
    main()
