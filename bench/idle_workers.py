"""What a task costs PostgreSQL when many workers wait for it: `python -m bench.idle_workers`.

Five tasks arrive each second. The statements of an idle period are subtracted. In the last column, the
worker that ran the latest task is frozen.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import psutil
import psycopg

import mqlite
from bench import usage
from bench.scale import print_columns
from support.cluster import Cluster

SECONDS = 60
"""Some maintenance runs once a minute, and both periods must have the same amount of it."""
APP = """
import os, time, mqlite
app = mqlite.App()

@app.task(name="wait")
def wait(since: float) -> list:
    return [time.time() - since, os.getppid()]
"""


def measure(task: mqlite.Task, monitor: psycopg.Connection) -> dict[str, str]:
    def statements() -> int:
        return monitor.execute("SELECT sum(calls)::int FROM pg_stat_statements").fetchone()[0]

    at_start = statements()
    time.sleep(SECONDS)
    before, began, jobs = statements(), time.monotonic(), []
    while (elapsed := time.monotonic() - began) < SECONDS:
        jobs.append(task.enqueue(time.time()))
        time.sleep(max(len(jobs) / 5 - elapsed, 0))
    idle = before - at_start
    each = (statements() - before - idle) / len(jobs)
    [(connections,)] = monitor.execute(
        "SELECT count(*) FROM pg_stat_activity WHERE starts_with(application_name, 'mqlite public')"
    )
    waits = [1000 * job.result(timeout="30s")[0] for job in jobs]
    return {
        "statements for a task": f"{each:.1f}",
        "statements a second when idle": f"{idle / SECONDS:.0f}",
        "connections": str(connections),
        "median wait, ms": f"{statistics.median(waits):.1f}",
        "longest wait, ms": f"{max(waits):.0f}",
    }


def main() -> None:
    with ExitStack() as stack:
        url = stack.enter_context(Cluster(shared_preload_libraries="pg_stat_statements")).url
        monitor = stack.enter_context(psycopg.connect(url, autocommit=True))
        monitor.execute("CREATE EXTENSION pg_stat_statements")
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        Path(folder, "idle.py").write_text(APP)
        app = mqlite.App(f"{url}&application_name=producer")
        stack.callback(app.close)
        task = app.task(name="wait")(lambda since: None)
        app.prepare()
        command = [sys.executable, "-m", "mqlite", "worker", "idle:app", "--log-level", "warning"]
        columns = {}
        for count in (1, 12):
            for _ in range(count - len(app.mq.list_workers())):
                worker = subprocess.Popen(command, cwd=folder, env=os.environ | {"MQLITE_DB": url})
                stack.callback(usage.kill, [stack.enter_context(worker).pid])
            while len(app.mq.list_workers()) < count:
                time.sleep(1)
            time.sleep(3)
            columns[str(count)] = measure(task, monitor)
        psutil.Process(task.enqueue(0).result()[1]).suspend()
        columns["12, one frozen"] = measure(task, monitor)
        print_columns("workers", columns)


if __name__ == "__main__":
    main()
