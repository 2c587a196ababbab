"""What a day of history costs: an operator's requests, and a long run on top of it.

    python -m bench.history requests [--jobs 2000000] [--store file]
    python -m bench.history steady [--minutes 20] [--store file]

`steady` runs 200 tasks a second on one worker, while old jobs expire at that rate. A broker is scraped
every 15 s, and gets the requests of the console's overview every 5 s.
"""

from __future__ import annotations

import argparse
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import mqlite
from bench import usage
from bench.broker_process import broker
from bench.scale import copy_row, database, finish_filling, print_columns
from mqlite.requests import reports

RATE = 200
RECEIPTS = RATE * 30 * 60
TOKEN = "mqk_bench"
APP = """
import time, mqlite
app = mqlite.App()

@app.task(name="common")
def common(since: float, pad: str) -> float:
    return time.time() - since
"""


def fill(location: str, connection: Any, jobs: int, expiring_in_s: float) -> None:
    """Leaves one rare job behind many common ones, which expire at `RATE`, as their receipts do."""
    with mqlite.open(location) as mq:
        mq.create_queue("default", max_delivery_count=1_000_000)
        mq.enqueue("default", "needle", subject="rare", properties={"tenant": "rare"})
        mq.enqueue("default", "x" * 148, subject="common")
        # The copies must be as large as the jobs that replace them.
        worker = f"{socket.gethostname()}:{os.getpid()}:abcdef"
        report = mqlite.AttemptReport(
            worker=worker, waited_ms=3, ran_ms=0, number=1, max_attempts=10
        )
        for message in mq.receive("default", max_messages=2):
            mq.complete("default", *message.lease, result=0.01 / 3, attempt=report)
    now = int(1000 * time.time())
    start, step = now + int(1000 * expiring_in_s), 1000 // RATE
    past = f"{now - jobs * step} + n * {step}"
    times = {"forget_at": f"{start} + n * {step}", "enqueued_at": past, "finished_at": past}
    copy_row(connection, "mqlite_jobs", 2, range(3, jobs + 1), **times)
    recent = range(max(3, jobs - RECEIPTS), jobs + 1)
    expires_at = f"{start} + (n - {recent[0]}) * {step}"
    copy_row(connection, "mqlite_receipts", 2, recent, expires_at=expires_at)
    connection.execute("DELETE FROM mqlite_receipts WHERE seq < 3")
    finish_filling(connection, jobs)


def milliseconds(call: Callable[..., object], *arguments: object) -> float:
    began = time.perf_counter()
    call(*arguments)
    return 1000 * (time.perf_counter() - began)


def search_arguments(mq: mqlite.Embedded) -> None:
    page = mq.find_jobs(arguments="needle")
    while not page.jobs:
        assert page.next_before_seq
        page = mq.find_jobs(arguments="needle", before_seq=page.next_before_seq)


def preview_delete(mq: mqlite.Embedded) -> None:
    assert mq.delete_matching(task="rare", jobs_only=True, dry_run=True) == 1


def measure_requests(store: str, jobs: int) -> dict[str, str]:
    """Each request gets a new handle, as a command does. The figure is the median of three."""
    text = (
        "CAST(arguments AS TEXT) LIKE" if store == "file" else "encode(arguments, 'escape') ILIKE"
    )
    with database(store) as (location, connection, _):
        fill(location, connection, jobs, expiring_in_s=3600)
        requests = {
            "find a rare task": lambda mq: mq.find_jobs(task="rare").jobs[0],
            "find a rare property": lambda mq: mq.find_jobs(properties={"tenant": "rare"}).jobs[0],
            "dry run of a delete by task": preview_delete,
            "task statistics, fresh": lambda mq: mq.task_stats(fresh=True),
            "task statistics": lambda mq: mq.task_stats(),
            "search all arguments": search_arguments,
            "the same as one SQL scan": lambda _: connection.execute(
                f"SELECT count(*) FROM mqlite_jobs WHERE {text} '%needle%'"
            ).fetchall(),
        }
        found = {}
        for name, request in requests.items():
            times = []
            for _ in range(3):
                with mqlite.open(location) as mq:
                    mq.stats("default")
                    times.append(milliseconds(request, mq))
            found[name] = f"{statistics.median(times):,.1f}"
    return found


def watch(url: str, until: float, scrapes: list[float]) -> None:
    scrape = urllib.request.Request(f"{url}/metrics", headers={"Authorization": f"Bearer {TOKEN}"})
    with mqlite.connect(url, token=TOKEN) as client:
        while time.monotonic() < until:
            scrapes.append(milliseconds(lambda: urllib.request.urlopen(scrape).read()))
            for _ in range(3):
                for read in (
                    client.task_stats,
                    client.failure_groups,
                    client.list_workers,
                    client.history,
                ):
                    read()
                client.do(reports.ListRecentStats())
                client.do(reports.ObserveRecent())
                time.sleep(5)


def run_steadily(store: str, jobs: int, minutes: int) -> None:
    with ExitStack() as stack:
        location, connection, _ = stack.enter_context(database(store))
        fill(location, connection, jobs, expiring_in_s=30)
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        Path(folder, "steady.py").write_text(APP)
        command = [sys.executable, "-m", "mqlite", "worker", "steady:app", "--log-level", "warning"]
        worker = subprocess.Popen(command, cwd=folder, env=os.environ | {"MQLITE_DB": location})
        stack.enter_context(worker)
        stack.callback(worker.terminate)
        variables = {"MQLITE_DB": location, "MQLITE_TOKENS": TOKEN, "MQLITE_METRICS": "on"}
        url, server = stack.enter_context(broker(**variables))
        app = mqlite.App(location)
        stack.callback(app.close)
        task = app.task(name="common")(lambda since, pad: None)
        task.enqueue(time.time(), "").result()
        scrapes: list[float] = []
        until = time.monotonic() + 60 * minutes
        watcher = stack.enter_context(ThreadPoolExecutor(1)).submit(watch, url, until, scrapes)
        print(
            f"| {store}, minute | tasks/s | MB | worker, MiB | broker, MiB | wait, ms | 99th | scrape, ms |"
        )
        print("|---" * 8 + "|")
        for minute in range(1, minutes + 1):
            began, sent = time.monotonic(), []
            while (elapsed := time.monotonic() - began) < 60:
                time.sleep(max(len(sent) / RATE - elapsed, 0))
                sent.append(task.enqueue(time.time(), "x" * 100))
            waits = sorted(1000 * job.result(timeout="60s") for job in sent[::50])
            figures = (
                *(minute, len(sent) / 60, app.mq.status().db_size_bytes / 1e6),
                *(usage.memory_mib([each.pid]) for each in (worker, server)),
                *(waits[len(waits) // 2], waits[len(waits) * 99 // 100], max(scrapes[-4:])),
            )
            print("|", " | ".join(f"{each:.4g}" for each in figures), "|", flush=True)
        watcher.result()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("what", choices=("requests", "steady"))
    parser.add_argument("--store", action="append", choices=("file", "postgres"))
    parser.add_argument("--jobs", type=int, default=2_000_000)
    parser.add_argument("--minutes", type=int, default=20)
    options = parser.parse_args()
    stores = options.store or ("file", "postgres")
    if options.what == "steady":
        for store in stores:
            run_steadily(store, options.jobs, options.minutes)
    else:
        sizes = (10_000, options.jobs)
        print_columns("ms", {f"{s}, {n:,}": measure_requests(s, n) for s in stores for n in sizes})


if __name__ == "__main__":
    main()
