"""A newcomer's mistakes name their cause and their fix."""

import asyncio
import os
import subprocess
import sys
import warnings
from contextlib import ExitStack
from datetime import date
from pathlib import PurePosixPath

import pytest

import mqlite
from mqlite import testing
from mqlite.clock import ManualClock
from mqlite.receiver.process_marks import current_process_mark
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import WorkerReport
from support import postgres


def add(x: int = 1, y=2):
    return x + y


def notes(job, style="sync"):
    with pytest.raises(TimeoutError, match="is still") as caught:
        job.result(0) if style == "sync" else asyncio.run(job.aresult(0))
    return "".join(getattr(caught.value, "__notes__", ()))


@pytest.fixture
def mq():
    with mqlite.open(":memory:", clock=ManualClock()) as mq:
        yield mq


@pytest.mark.parametrize("style", ["sync", "async"])
@pytest.mark.parametrize("store", ["file", "postgres", "http"])
def test_a_timeout_names_the_place_that_has_no_worker(store, style, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        location = postgres.fresh_schema() if store == "postgres" else "jobs.db"
        location = stack.enter_context(mqlite.open(location))
        place = "postgresql://" if store == "postgres" else str(tmp_path / "jobs.db")
        if store == "http":
            location = place = stack.enter_context(location.serving(tokens="off"))
        app = mqlite.App(location)
        stack.callback(app.close)
        said = notes(app.task(add).enqueue(), style)
    assert said.startswith("no worker runs queue 'default' of the")
    assert place in said
    assert f"`mqlite worker {__name__}`" in said


def test_many_waiting_callers_get_one_warning(mq, caplog):
    job = mqlite.App(mq).task(add).enqueue()
    notes(job)
    assert caplog.messages == []
    mq.clock.advance(5000)
    assert notes(job) == ""
    notes(job, "async")
    [warning] = caplog.messages
    assert "no worker runs queue 'default'" in warning


@pytest.mark.parametrize(
    ("report", "hint"),
    [
        ({"queues": ["mail"]}, "The workers run mail; check their --queue"),
        ({"queues": ["default"], "problem": "a hook raised"}, "cannot run jobs: a hook raised"),
    ],
)
def test_the_hint_describes_the_workers_that_exist(mq, report, hint):
    mq.do(Heartbeat(worker=WorkerReport(id="w", **report)))
    assert hint in notes(mqlite.App(mq).task(add).enqueue())


def test_a_killed_worker_does_not_count(mq):
    with subprocess.Popen([sys.executable, "-c", ""]) as ended:
        mark = current_process_mark()
    report = WorkerReport(id="w", queues=["default"], pid=ended.pid, process_mark=mark)
    mq.do(Heartbeat(worker=report))
    assert "no worker runs" in notes(mqlite.App(mq).task(add).enqueue())


def test_a_delay_or_a_busy_worker_gets_no_hint(mq, caplog):
    task = mqlite.App(mq).task(add)
    delayed, queued = task.using(delay="1h").enqueue(), task.enqueue()
    mq.clock.advance(60_000)
    assert notes(delayed) == ""
    mark = current_process_mark()
    report = WorkerReport(id="w", queues=["default"], busy=1, pid=os.getpid(), process_mark=mark)
    mq.do(Heartbeat(worker=report))
    assert (notes(queued), caplog.messages) == ("", [])


def work(mq, name, function=add):
    app = mqlite.App()
    app.task(function, name=name)
    with testing.open_app(app, mq):
        testing.work(app)


def test_an_unknown_task_is_reported_until_a_worker_knows_it(mq):
    job = mqlite.App(mq).task(add, name="new").enqueue()
    work(mq, "old")
    assert "task 'new' is not declared" in notes(job)
    mq.deliver_now("default", [job.status().seq_number])
    work(mq, "new", lambda: mqlite.current_task().sleep("nap", "1h"))
    assert notes(job) == ""


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (
            {"y": [PurePosixPath("a")]},
            r"argument 'y' .*\$\[0\].* this PurePosixPath.*annotate the parameter",
        ),
        ({"x": date.min}, r"argument 'x' .*given: date.*change the annotation"),
        ({"y": {"a": range(1)}}, "argument 'y' .*range cannot .*such as an id"),
    ],
)
def test_a_refused_argument_is_named_with_its_type(app, arguments, text):
    with pytest.raises(mqlite.InvalidArgument, match=text):
        app.task(add).enqueue(**arguments)


def test_a_module_name_as_the_location_gets_a_warning():
    with warnings.catch_warnings(record=True, action="always") as caught:
        for location in (__name__, f"./{__name__}", "os"):
            mqlite.App(location)
    [warning] = caught
    assert "the first argument is a location" in str(warning.message)


def test_cron_with_seconds_points_to_every(app):
    with pytest.raises(mqlite.InvalidArgument, match="every='10s'"):
        app.task(add, cron="*/10 * * * * *")
    app.task(add, every="10s")


@pytest.mark.parametrize(
    ("last_field", "advice"),
    [
        ("UTC", "timezone='UTC'"),
        ("Europe/Berlin", "timezone='Europe/Berlin'"),
        ("MON", "every='10s'"),
        ("MON/2", "every='10s'"),
    ],
)
def test_cron_with_a_sixth_field_says_where_it_belongs(app, last_field, advice):
    with pytest.raises(mqlite.InvalidArgument, match=advice):
        app.task(add, cron=f"0 0 * * * {last_field}")


@pytest.mark.parametrize(
    ("name", "fix"),
    [("__main__.add", "move it to a module"), ("tasks.add", "same path"), ("new", "Restart")],
)
def test_an_unknown_task_is_reported_with_the_names_of_the_worker(mq, caplog, name, fix):
    job = mqlite.App(mq).task(add, name=name).enqueue()
    work(mq, "shop.tasks.add")
    for said in (caplog.text, notes(job)):
        assert "The worker has shop.tasks.add" in said
        assert fix in said
