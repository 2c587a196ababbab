"""mqlite's side. The worker runs `app`."""

from __future__ import annotations

import json
import os

import mqlite
from bench.round_trips import marks, run as rows
from bench.round_trips.marks import mark
from bench.round_trips.run import Run

GATHER = "A gather of 100"


def make_app(url: str) -> mqlite.App:
    # An app would take the address of a libSQL server for a broker's.
    app = mqlite.App((lambda: mqlite.open(url)) if os.environ["BENCH_SIDE"] == "libSQL" else url)
    plain = app.task(name="plain")(mark)
    app.task(name="unique", unique=True)(mark)
    app.task(name="limited", limit=4)(mark)
    app.task(name="also limited", limit=4)(
        mark
    )  # The client's jobs must not hold the drain's slots.

    @app.task(name="steps")
    def steps() -> None:
        for number in range(10):
            mark(rows.STEP)
            mqlite.current_task().step(f"step {number}", int)

    @app.task(name="wait")
    def wait() -> None:
        mqlite.current_task().step("before", mark, rows.SIGNAL)
        mqlite.current_task().wait_signal("go")
        mark(rows.WAKE)

    @app.task(name="fan")
    def fan() -> None:
        mark(GATHER)
        mqlite.current_task().gather("all", [plain.job("") for _ in range(100)])
        mark(GATHER)

    @app.subscriber("orders", "billing", prefetch=256)
    def bill(label: str) -> None:
        mark(label)

    return app


def measure(run: Run) -> None:
    near, far = make_app(run.near_url), make_app(run.client_url)
    near.prepare()
    measure_client(run, far)
    near.mq.delete_queue("default", discard_messages=True)
    plain, limited = near.tasks["plain"], near.tasks["limited"]
    plain.enqueue(rows.START)
    with run.started_worker("mqlite", "worker", f"{__name__}:app", "--log-level", "error"):
        for drain, task in (
            (rows.QUICK, plain),
            (rows.SHORT, plain),
            (rows.LIMITED, limited),
            (rows.GROUPED, plain.using(group_id="one")),
        ):
            jobs = [task.job(drain.name, drain.seconds) for _ in range(drain.count)]
            run.drain(drain, lambda _, jobs=jobs: near.enqueue_batch(jobs))
        bodies = [json.dumps(rows.SUBSCRIBED.name)] * rows.SUBSCRIBED.count
        run.drain(rows.SUBSCRIBED, lambda _: near.mq.publish_batch("orders", bodies))
        near.tasks["steps"].enqueue()
        run.steps()
        run.signals(
            lambda: near.tasks["wait"].enqueue().id, lambda id_: far.mq.signal_job(id_, "go")
        )
        near.tasks["fan"].enqueue()
        times = marks.wait_for(GATHER, 3)
        run.record(GATHER, [run.worker], [(times[0], times[-1])])
    near.close()
    far.close()


def measure_client(run: Run, app: mqlite.App) -> None:
    plain = app.tasks["plain"]
    run.call(rows.OPEN, lambda _: plain.enqueue(""), times=1)
    run.call(rows.ENQUEUE, lambda _: plain.enqueue(""))
    run.call(rows.UNIQUE, lambda number: app.tasks["unique"].enqueue("", number))
    run.call("With a limit", lambda _: app.tasks["also limited"].enqueue(""))
    run.call("With a group", lambda _: plain.using(group_id="one").enqueue(""))
    if run.is_postgres:
        import psycopg

        with psycopg.connect(run.client_url, prepare_threshold=None) as connection:
            connection.execute("SELECT 1")
            run.call(rows.IN_TRANSACTION, lambda _: plain.using(on=connection).enqueue(""))


if url := os.environ.get("BENCH_URL"):
    app = make_app(url)
