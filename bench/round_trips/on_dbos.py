"""DBOS's side, with its telemetry off. Run as a module, this is its worker.

Its queues poll, so a drain would measure the polling interval. There is none here.
"""

from __future__ import annotations

import os
import threading

import sqlalchemy
from dbos import DBOS, DBOSClient

from bench.round_trips import run as rows
from bench.round_trips.marks import mark
from bench.round_trips.run import Run


@DBOS.step()
def mark_in_step(label: str) -> None:
    mark(label)


@DBOS.workflow(name="plain")
def plain(label: str) -> None:
    mark(label)


@DBOS.workflow(name="steps")
def steps() -> None:
    for _ in range(10):
        mark_in_step(rows.STEP)


@DBOS.workflow(name="wait")
def wait() -> None:
    mark_in_step(rows.SIGNAL)
    DBOS.recv("go", timeout_seconds=60)
    mark(rows.WAKE)


def launch(url: str) -> None:
    quiet = {"enable_otlp": False, "log_level": "ERROR"}
    DBOS(config={"name": "bench", "system_database_url": url, **quiet})
    DBOS.launch()
    DBOS.register_queue("tasks", polling_interval_sec=0.1)


def measure(run: Run) -> None:
    launch(run.near_url)
    DBOS.destroy()
    near, far = DBOSClient(system_database_url=run.near_url), None
    unused = {"workflow_name": "plain", "queue_name": "unused"}

    def open_and_enqueue(_: int) -> None:
        nonlocal far
        far = DBOSClient(system_database_url=run.client_url)
        far.enqueue(unused, "")

    def start(name: str, *arguments: str) -> str:
        return near.enqueue({"workflow_name": name, "queue_name": "tasks"}, *arguments).workflow_id

    run.call(rows.OPEN, open_and_enqueue, times=1)
    run.call(rows.ENQUEUE, lambda _: far.enqueue(unused, ""))
    run.call(rows.UNIQUE, lambda n: far.enqueue(unused | {"deduplication_id": str(n)}, ""))
    engine = sqlalchemy.create_engine(run.client_url.replace(":", "+psycopg:", 1))
    with engine.begin() as connection:
        run.call(rows.IN_TRANSACTION, lambda _: far.enqueue_in_transaction(connection, unused, ""))
    start("plain", rows.START)
    with run.started_worker(__name__):
        start("steps")
        run.steps()
        run.signals(lambda: start("wait"), lambda id_: far.send(id_, 1, "go"))
    near.destroy()
    far.destroy()


if __name__ == "__main__":
    launch(os.environ["BENCH_URL"])
    threading.Event().wait()
