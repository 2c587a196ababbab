"""A worker sends the times of a run's steps with the run's report."""

import asyncio
import threading
from contextlib import contextmanager, suppress

import pytest

import mqlite
from mqlite import current_task
from mqlite.requests.activity import GetTimeline
from mqlite.types.activity import StepTiming
from support import insight
from support.patience import PATIENCE_S, eventually, start


@pytest.fixture
def mq():
    with mqlite.open(":memory:", clock=mqlite.ManualClock()) as mq:
        yield mq


@contextmanager
def working(app):
    worker = start(app.run, handle_signals=False)
    try:
        yield
    finally:
        app.stop()
        worker.result()


def run(app, task):
    job = task.enqueue()
    with working(app):
        eventually(lambda: job.status().finished)
    return app.mq.do(GetTimeline(id=job.id))


def test_failed_and_repeated_steps_have_their_times_but_not_their_texts(mq):
    app = mqlite.App(mq)

    def work(ms, fails=False):
        mq.clock.advance(ms)
        if fails:
            raise KeyError("swordfish")

    @app.task
    def pay():
        current_task().step("reserve", work, 30)
        work(5)
        with suppress(KeyError):
            current_task().step("charge", work, 20, True)
        current_task().step("charge", work, 10)

    timeline = run(app, pay)
    assert timeline.attempts[0].steps == [
        StepTiming("reserve", 0, 30),
        StepTiming("charge", 35, 20, "KeyError"),
        StepTiming("charge", 55, 10),
    ]
    assert "swordfish" not in repr(timeline)


def test_concurrent_steps_overlap(mq):
    app = mqlite.App(mq)

    @app.task
    async def fetch():
        began, ended = asyncio.Event(), asyncio.Event()

        async def outer():
            began.set()
            await ended.wait()
            mq.clock.advance(7)

        async def inner():
            await began.wait()
            mq.clock.advance(10)
            await current_task().astep("inner", mq.clock.advance, 20)
            ended.set()

        await asyncio.gather(current_task().astep("outer", outer), inner())

    [attempt] = run(app, fetch).attempts
    assert attempt.steps == [StepTiming("outer", 0, 37), StepTiming("inner", 10, 20)]


def test_a_step_costs_one_statement_and_a_report_is_bounded(mq):
    app, statements, done = mqlite.App(mq), [], threading.Event()

    @app.task
    def loop():
        current_task().step("load", int)
        insight.record_statements(mq.core.store, statements)
        for number in range(300):
            current_task().step(f"row {number}", int)
        done.set()

    job = loop.enqueue()
    with working(app):
        assert done.wait(PATIENCE_S)  # Reading the job meanwhile would add statements.
        during_steps = [sql for sql in [*statements] if not sql.startswith(("BEGIN", "COMMIT"))]
        eventually(lambda: job.status().finished)
    assert 300 <= len(during_steps) < 400  # The others are the worker's heartbeat and claims.
    # A trace has the values, so it shows that a step's time is stored by the job's completion.
    naming = [" ".join(sql.split()[:3]) for sql in statements if "row 250" in sql]
    assert naming == ["INSERT INTO mqlite_checkpoints", "UPDATE mqlite_jobs SET"]
    names = [step.name for step in mq.do(GetTimeline(id=job.id)).attempts[0].steps]
    assert names == ["load", *(f"row {n}" for n in (*range(99), *range(200, 300)))]


@pytest.mark.parametrize("notices", [False, True])
def test_a_preview_names_the_step_that_a_cancel_has_interrupted(mq, notices):
    app = mqlite.App(mq)

    def cancel():
        mq.cancel_job(current_task().id)
        eventually(lambda: current_task().canceled or not notices)

    task = app.task(lambda: current_task().step("charge", cancel), name="pay")
    with working(app):
        for job in [task.enqueue() for _ in range(5)]:
            eventually(
                lambda job=job: (
                    job.status().finished and job.preview_rerun(resume=True).repeated == ["charge"]
                )
            )
