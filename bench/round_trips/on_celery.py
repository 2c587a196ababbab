"""Celery on mqlite, without results. The worker runs `app`."""

from __future__ import annotations

import os

from celery import Celery

import mqlite.integrations.celery  # noqa: F401 - registers the transport
from bench.round_trips import run as rows
from bench.round_trips.marks import mark
from bench.round_trips.run import Drain, Run


def make_app(url: str) -> Celery:
    app = Celery("distant", broker=f"mqlite+{url}")
    app.task(name="mark", shared=False)(mark)
    return app


def measure(run: Run) -> None:
    near, far = (make_app(url).tasks["mark"] for url in (run.near_url, run.client_url))
    near.delay(rows.START)
    run.call(rows.OPEN, lambda _: far.delay(""), times=1)
    run.call(rows.ENQUEUE, lambda _: far.delay(""))

    def enqueue_all(drain: Drain) -> None:
        near.apply_async(("", 0.003 * drain.count + 0.3))  # A backlog builds up behind this task.
        for _ in range(drain.count):
            near.delay(drain.name, drain.seconds)

    with run.started_worker("celery", "-q", "-A", __name__, "worker", "-l", "error", "-c", "1"):
        run.drain(rows.QUICK, enqueue_all)
        run.drain(rows.SHORT, enqueue_all)


if url := os.environ.get("BENCH_URL"):
    app = make_app(url)
