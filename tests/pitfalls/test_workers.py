"""Running workers."""

import asyncio
import threading
from contextlib import contextmanager

import pytest

import mqlite
from mqlite import testing
from support import patience
from support.clock import IdleClock


@contextmanager
def running(app):
    worker = patience.start(app.run, handle_signals=False)
    try:
        yield
    finally:
        app.stop()
        worker.result()


@pytest.fixture
def mq():
    with mqlite.open(":memory:", clock=IdleClock(1_800_000_000_000)) as mq:
        yield mq


@pytest.mark.parametrize(("with_key", "charges"), [(False, 2), (True, 1)])
def test_a_step_repeats_after_a_lost_lease_unless_it_has_a_key(app, with_key, charges):
    accepted = []

    def charge(key):
        if key is None or key not in accepted:
            accepted.append(key)
        if mqlite.current_task().attempt == 1:
            testing.later(app, "31s")

    @app.task
    def pay():
        task = mqlite.current_task()
        task.step("charge", charge, f"{task.id} charge" if with_key else None)

    pay.enqueue().result()
    assert len(accepted) == charges


@pytest.mark.parametrize(
    ("concurrency", "timeout", "states"),
    [
        ({}, None, ["running", "queued"]),
        ({"concurrency": 2}, None, ["running", "completed"]),
        ({}, "1m", ["failed", "completed"]),
    ],
)
def test_a_job_that_hangs_stalls_a_default_worker(mq, concurrency, timeout, states):
    app = mqlite.App(mq, retries=0, lock_duration="1h", **concurrency)
    started = threading.Event()

    @app.task(timeout=timeout)
    async def hang():
        started.set()
        await asyncio.Event().wait()

    jobs = [hang.enqueue(), app.task(lambda: None, name="next").enqueue()]
    with running(app):
        try:
            assert started.wait(patience.PATIENCE_S)
            mq.clock.advance(20 * 60_000)
            mq.clock.wait_until_idle()
            patience.eventually(lambda: [job.status().state for job in jobs] == states)
        finally:
            jobs[0].cancel()


@pytest.mark.parametrize(("retries", "state"), [(0, "failed"), (1, "queued")])
def test_a_stopping_worker_interrupts_a_job_after_30_seconds(mq, retries, state):
    app = mqlite.App(mq, lock_duration="1h")
    started, done = threading.Event(), threading.Event()

    @app.task(retries=retries)
    async def export():
        started.set()
        await asyncio.to_thread(done.wait, patience.PATIENCE_S)

    job = export.enqueue()
    with running(app):
        try:
            assert started.wait(patience.PATIENCE_S)
            app.stop()
            mq.clock.advance(29_000)
            mq.clock.wait_until_idle()
            assert job.status().state == "running"
            mq.clock.advance(2_000)
            patience.eventually(lambda: job.status().state != "running")
        finally:
            done.set()
    assert job.status().state == state
