"""Kept logs, stacks and `--until-empty`, mostly under `mqlite worker`."""

import asyncio
import logging
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import mqlite
from mqlite import testing
from support import libsql, postgres
from support.patience import PATIENCE_S, eventually, start
from tasks.inspected import log, make_app
from tasks.test_worker import kill


@pytest.fixture
def site(request, tmp_path):
    """An app, and a function that starts a command on it."""
    with ExitStack() as stack:
        location = str(tmp_path / "q.db")
        if request.param == "postgres":
            location = postgres.fresh_schema()
        elif request.param == "libsql":
            location = stack.enter_context(libsql.sqlite_server(tmp_path / "q.db")).url
            location = f"database {location}"
        elif request.param == "http":
            mq = stack.enter_context(mqlite.open(location))
            location = stack.enter_context(mq.serving(tokens="off"))
        app = make_app(location)
        stack.callback(app.close)
        env = {"INSPECTED_QUEUE": location, "PYTHONPATH": str(Path(__file__).parents[1])}

        def run(*words):
            process = subprocess.Popen(
                [sys.executable, "-m", "mqlite", *words, "--app=tasks.inspected:app"],
                cwd=tmp_path,
                env=os.environ | env,
                start_new_session=True,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            stack.callback(kill, stack.enter_context(process))
            return process

        yield app, run


def output(process):
    text, _ = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 0, text
    return text


def logged(app, job):
    runs = app.mq.attempts(job.id)
    return [[line.partition(": ")[2] for line in run.logs.splitlines()] for run in runs]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("site", "mode"), [("http", "--processes=1"), ("libsql", "--in-process")], indirect=["site"]
)
def test_a_worker_finishes_limited_children_and_leaves_later_jobs(site, mode):
    app, run = site
    document, poll = app.tasks["document"].enqueue(), app.tasks["poll"].enqueue()
    assert f"parent={document.id}]" in output(run("worker", "--until-empty", mode))
    assert (document.status().state, poll.status().state) == ("completed", "scheduled")
    assert logged(app, document) == [["splitting"], ["splitting", "joined"]]
    assert logged(app, poll) == [["not yet"]]
    for number, child in enumerate(app.mq.list_children(document.id, "pages")):
        [attempt] = app.mq.attempts(child)
        assert len(attempt.logs) == 16 * 1024
        assert attempt.logs.endswith(f"page {number} line 399\n")
    assert "snoozed=1" in output(run("task-stats"))


@pytest.mark.slow
@pytest.mark.parametrize("site", ["file"], indirect=True)
@pytest.mark.realtime
def test_logs_survive_a_crash_and_a_timeout(site):
    app, run = site
    crash, overrun = app.tasks["crash"].enqueue(), app.tasks["overrun"].enqueue()
    output(run("worker", "--until-empty", "--grace=0.1"))
    assert logged(app, crash)[-1] == ["last words"]
    assert "INFO shop: calling" in output(run("attempts", overrun.id))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("site", "mode"), [("postgres", "--processes=1"), ("http", "--in-process")], indirect=["site"]
)
def test_a_running_or_canceled_job_shows_where_it_is(site, mode):
    app, run = site
    jobs = {name: app.tasks[name].enqueue() for name in ("hang", "hang_async")}
    worker = run("worker", "--concurrency=2", mode)
    for _ in jobs:
        assert any("calling" in line for line in worker.stdout)
    stack = start(app.mq.job_stack, jobs["hang_async"].id)
    shown = output(run("jobs", "stack", jobs["hang"].id))
    assert "time.sleep(600)" in shown
    assert "shop: calling" in shown
    assert "Error" not in shown
    assert stack.result().location.endswith("in hang_async")
    for name, job in jobs.items():
        job.cancel()
        eventually(lambda job=job: app.mq.attempts(job.id)[0].location)
        [attempt] = app.mq.attempts(job.id)
        assert attempt.location.endswith(f"in {name}")
        assert "sleep(600)" in attempt.traceback
        assert attempt.worker
        assert attempt.started_at_ms
        assert logged(app, job) == [["calling"]]


def test_only_a_task_with_the_option_keeps_logs(app, monkeypatch):
    monkeypatch.setattr(log, "propagate", False)

    async def speak(word: str) -> None:
        await asyncio.to_thread(log.warning, "%s", word)
        logging.getLogger("mqlite").warning("not the job's own")

    kept, plain = app.task(speak, name="kept", keep_logs=True), app.task(speak, name="plain")
    jobs = [kept.enqueue("a\nb"), plain.enqueue("c")]
    testing.work(app)
    monkeypatch.setenv("MQLITE_TRACEBACKS", "off")
    jobs.append(kept.enqueue("d"))
    testing.work(app)
    assert [logged(app, job) for job in jobs] == [[["a b"]], [[]], [[]]]
    app.mq.delete_matching(jobs_only=True)
    with app.mq.transaction() as tx:
        assert tx.execute("SELECT * FROM mqlite_job_notes").fetchall() == []
    with pytest.raises(mqlite.InvalidArgument, match="keep_logs"):
        mqlite.App(keep_logs="yes")


def test_a_job_that_completes_itself_in_a_transaction_keeps_its_logs(app):
    @app.task(keep_logs=True)
    def book() -> None:
        log.warning("booking")
        with app.mq.transaction() as tx:
            tx.complete("default", *mqlite.current_task().message.lease)

    job = book.enqueue()
    testing.work(app)
    assert logged(app, job) == [["booking"]]
    assert job.status().state == "completed"
