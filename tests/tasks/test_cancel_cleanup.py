"""A canceled task stops before its cleanup starts, in tests and in real workers."""

import asyncio
import subprocess
import sys

import psycopg
import pytest

import mqlite
from mqlite import testing
from mqlite.requests.activity import HasWork
from support import postgres
from support.patience import eventually


@pytest.mark.parametrize("in_loop", [False, True])
@pytest.mark.parametrize("kind", ["plain", "coroutine"])
def test_a_task_under_test_sees_its_cancel(kind, in_loop):
    app, seen = mqlite.App(":memory:"), []

    @app.task(name="plain")
    def plain() -> None:
        task = mqlite.current_task()
        seen.append(task.canceled)
        job.cancel()
        seen.append(task.canceled)
        task.report_progress(0.5)

    @app.task(name="coroutine")
    async def coroutine() -> None:
        seen.append(mqlite.current_task().canceled)
        try:
            await job.acancel()
            await asyncio.Event().wait()
        finally:
            seen.append(mqlite.current_task().canceled)

    @app.task(name="clean")
    def clean() -> None:
        seen.append("cleaned")

    with testing.open_app(app, raise_errors=True):
        step = {"plain": plain, "coroutine": coroutine}[kind].job()
        [job] = app.enqueue_batch(mqlite.chain(step, on_cancel=clean.job()))
        [counts] = (asyncio.run(testing.work_async(app)) if in_loop else testing.work(app)).values()
    assert seen == [False, True, "cleaned"]
    assert (counts.canceled, counts.completed, counts.lost) == (1, 1, 0)


@pytest.mark.slow
def test_work_does_not_race_with_background_maintenance():
    with mqlite.open(postgres.fresh_schema()) as mq:
        mq.create_queue("q")
        seen = []
        mq.worker("q")(lambda message: seen.append(message.subject))
        for number in range(60):
            cleanup = mqlite.job("q", subject=str(number))
            [step] = mq.enqueue_batch(mqlite.chain(mqlite.job("q"), on_cancel=cleanup))
            mq.cancel_job(step)
            testing.work(mq)
            assert seen[number:] == [str(number)]


@pytest.mark.slow
def test_work_runs_the_dependents_that_a_transaction_has_just_committed():
    url = postgres.fresh_schema()
    schema = url.rpartition("=")[2]
    with mqlite.open(url) as mq, psycopg.connect(postgres.server()) as connection:
        mq.create_queue("q")
        mq.worker("q")(lambda message: None)
        for _ in range(20):
            with connection.transaction():
                steps = mqlite.chain(mqlite.job("q"), mqlite.job("q"))
                [_, last] = mqlite.outbox(connection, schema=schema).enqueue_batch(steps)
            testing.work(mq)
            with connection.transaction():
                mqlite.outbox(connection, schema=schema).enqueue("q", after=[last.id])
            assert testing.work(mq)["q"].completed == 1


TASKS = """
import os, pathlib, time, mqlite
app = mqlite.App("jobs.db")

@app.task(name="stubborn")
def stubborn() -> None:
    pathlib.Path("pid").write_text(str(os.getpid()))
    time.sleep(600)

@app.task(name="is_alive")
def is_alive() -> bool:
    try:
        os.kill(int(pathlib.Path("pid").read_text()), 0)
    except ProcessLookupError:
        return False
    return True

@app.task(name="call")
def call() -> None: ...
"""
WORKER = [sys.executable, "-m", "mqlite", "worker", "tasks:app", "--until-empty"]


def call(task, **options):
    return mqlite.job("default", json={"args": [], "kwargs": {}}, subject=task, **options)


@pytest.fixture
def mq(tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS)
    with mqlite.open(tmp_path / "jobs.db") as mq:
        mq.create_queue("default", lock_duration="5m")
        yield mq


@pytest.mark.slow
def test_the_cleanup_follows_the_kill_of_a_function_that_ignores_its_cancel(mq, tmp_path):
    [job] = mq.enqueue_batch(mqlite.chain(call("stubborn"), on_cancel=call("is_alive", id="undo")))
    with subprocess.Popen([*WORKER, "--grace", "1s"], cwd=tmp_path) as worker:
        try:
            eventually((tmp_path / "pid").exists)
            mq.cancel_job(job)
            assert worker.wait(100) == 0
        finally:
            worker.kill()
    assert mq.get_job("undo").result is False


@pytest.mark.slow
def test_until_empty_waits_for_a_short_pause_and_reports_a_long_one(mq, tmp_path):
    for key, duration in (("short", "3s"), ("long", "1h")):
        mq.enqueue_batch([call("call", id=key, limit=mqlite.limit(key, concurrency=1))])
        mq.set_limit(key, paused=duration)
    done = subprocess.run(WORKER, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert [mq.get_job(key).state for key in ("short", "long")] == ["completed", "limited"]
    assert "limit is paused (1 of 'long')" in done.stderr
    mq.set_limit("long", paused="59s")
    assert not mq.do(HasWork(queues=["default"]))
