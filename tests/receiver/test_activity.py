"""What a worker reports: heartbeats, attempts with tracebacks, and figures by task."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import mqlite
from mqlite.broker.serve import serving
from mqlite.receiver.dispatcher import heartbeats
from mqlite.receiver.dispatcher.run_loop import Dispatcher
from mqlite.receiver.tracebacks import describe_failure
from mqlite.requests.activity import Heartbeat
from support import postgres
from support.patience import PATIENCE_S, eventually, start


@pytest.fixture(autouse=True)
def quick_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeats, "_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(heartbeats, "HEARTBEAT_INTERVAL_MS", 50)


@pytest.fixture
def queue() -> Iterator[mqlite.Embedded]:
    with mqlite.open(":memory:", clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q", max_delivery_count=2)
        yield mq


@contextmanager
def working(mq, handler, **options):
    receiver = mq.receiver("q", **options)
    running = start(receiver.run, handler)
    try:
        yield running
    finally:
        receiver.stop()
        running.result()


def finished(mq, job) -> list[mqlite.JobAttempt]:
    eventually(lambda: mq.get_job(job).finished)
    return mq.attempts(job)


def format_listener_address(text: str) -> str:
    password = "hunter" + "2"  # noqa: F841
    return json.loads(text)


def caught(function, *arguments) -> BaseException:
    try:
        function(*arguments)
    except BaseException as error:
        return error
    raise AssertionError


def test_attempts_have_their_worker_times_and_traceback(queue: mqlite.Embedded):
    def handler(message):
        queue.clock.advance(250)
        if message.delivery_count == 1:
            format_listener_address("{")

    job = queue.enqueue("q", subject="mail", delay="1h")
    queue.clock.advance(3_600_000 + 2000)
    queue.maintain()
    with working(queue, handler):
        failed, completed = finished(queue, job)
        eventually(queue.list_workers)
        assert failed.worker == completed.worker == queue.list_workers()[0].id
    assert (failed.waited_ms, failed.ran_ms, completed.ran_ms) == (2000, 250, 250)
    assert completed.waited_ms == 0
    assert failed.error_type == "json.decoder.JSONDecodeError"
    line = format_listener_address.__code__.co_firstlineno + 2
    assert failed.location == f"receiver/test_activity.py:{line} in format_listener_address"
    assert failed.traceback.splitlines()[1].endswith(", in handler")
    assert "hunter" not in failed.traceback
    assert queue.list_workers() == []
    [stats] = queue.task_stats()
    assert (stats.task, stats.succeeded, stats.failed) == ("mail", 1, 1)
    assert 200 <= stats.running.p50_ms <= 250


@pytest.mark.parametrize("how", ["option", "variable"])
def test_tracebacks_can_be_switched_off(queue, how: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("MQLITE_TRACEBACKS", "Off" if how == "variable" else "")
    job = queue.enqueue("q")
    with working(queue, lambda _: format_listener_address("{"), tracebacks=how != "option"):
        assert {(a.traceback, bool(a.location)) for a in finished(queue, job)} == {("", True)}
    monkeypatch.setenv("MQLITE_TRACEBACKS", "of")
    with pytest.raises(mqlite.InvalidArgument, match="MQLITE_TRACEBACKS"):
        queue.receiver("q")


def test_an_outcome_stands_for_the_exception_that_it_was_raised_from():
    def reject():
        try:
            format_listener_address("{")
        except ValueError as error:
            raise mqlite.Reject("Bad") from error

    def plain():
        raise mqlite.Reject("Bad")

    found = [describe_failure(caught(each), with_traceback=True) for each in (reject, plain)]
    assert [(each.error_type, each.location.split()[-1]) for each in found] == [
        ("json.decoder.JSONDecodeError", "format_listener_address"),
        ("mqlite.Reject", "plain"),
    ]
    assert describe_failure(mqlite.Reject("Bad"), with_traceback=True) is None


def test_a_handler_that_settles_by_itself_is_reported_too(queue: mqlite.Embedded):
    def handler(message):
        try:
            format_listener_address("{" if message.delivery_count == 1 else "1")
        except ValueError:
            message.abandon(error="bad address")
        else:
            message.complete()

    job = queue.enqueue("q")
    with working(queue, handler):
        failed, completed = finished(queue, job)
    assert "in format_listener_address" in failed.traceback
    assert failed.worker == completed.worker != ""
    assert [(each.succeeded, each.failed) for each in queue.task_stats()] == [(1, 1)]


def test_a_long_traceback_keeps_its_start_and_end():
    def one(depth):
        return other(depth)

    def other(depth):
        if not depth:
            raise ValueError("é\ud800" * 100_000)
        return one(depth - 1)

    text = describe_failure(caught(one, 300), with_traceback=True).traceback
    assert len(text.encode()) <= 16 * 1024
    assert text.startswith("Traceback")
    assert text.splitlines()[-1].startswith("ValueError: é?")


def test_a_drained_worker_finishes_its_job_and_takes_no_other(queue: mqlite.Embedded):
    go_on = threading.Event()
    first, second = (queue.enqueue("q", subject="slow") for _ in range(2))
    with working(queue, lambda _: go_on.wait(PATIENCE_S)) as running:
        eventually(lambda: any(worker.running for worker in queue.list_workers()))
        [worker] = queue.list_workers()
        assert (worker.host, worker.pid) == (socket.gethostname(), os.getpid())
        assert (worker.version, worker.queues, worker.capacity) == (mqlite.__version__, ["q"], 1)
        assert worker.memory_bytes > 1 << 20
        [job] = worker.running
        assert (job.job_id, job.task, job.started_at_ms) == (first.id, "slow", queue.clock.now())
        heard = threading.Event()
        with pytest.MonkeyPatch.context() as patched:
            stop = Dispatcher.stop
            patched.setattr(Dispatcher, "stop", lambda run: (stop(run), heard.set()))
            queue.drain_worker(worker)
            assert heard.wait(PATIENCE_S)
        go_on.set()
        assert running.result()
    assert [queue.get_job(each).state for each in (first, second)] == ["completed", "queued"]


def test_figures_are_counted_once_when_a_response_is_lost(queue, monkeypatch: pytest.MonkeyPatch):
    do, lost = queue.do, []

    def losing(request):
        response = do(request)
        if isinstance(request, Heartbeat) and request.samples and len(lost) < 2:
            lost.append(request)
            raise mqlite.OutcomeUnknown("lost")
        return response

    monkeypatch.setattr(queue, "do", losing)
    with working(queue, lambda _: None):
        for _ in range(3):
            finished(queue, queue.enqueue("q"))
        eventually(lambda: len(lost) == 2)
    assert queue.task_stats()[0].succeeded == 3


def test_a_worker_does_without_a_broker_that_keeps_no_reports(queue, monkeypatch):
    failed = threading.Event()

    def older(request):
        if isinstance(request, Heartbeat):
            failed.wait(PATIENCE_S)  # so that the first attempts come with reports
            raise mqlite.Unsupported("unknown operation")
        if getattr(request, "attempt", None) or getattr(request, "attempts", None):
            raise mqlite.Unsupported("unknown field")
        return do(request)

    with ExitStack() as stack:
        url = stack.enter_context(serving(queue, tokens="off"))
        client = stack.enter_context(mqlite.connect(url, clock=queue.clock))
        do = client.do
        monkeypatch.setattr(client, "do", older)
        stack.enter_context(working(client, lambda message: format_listener_address(message.text)))
        stack.callback(failed.set)
        good, bad = queue.enqueue("q", "1"), queue.enqueue("q", "{")
        assert [each.outcome for each in finished(queue, good)] == ["completed"]
        assert ["JSONDecodeError" in each.error for each in finished(queue, bad)] == [True, True]


TASKS = """
import os, time, mqlite
app = mqlite.App()

def format_listener_address(user):
    return user["email"]

@app.task(name="mail", retries=1, backoff="1ms")
def mail(user: dict):
    format_listener_address(user)

@app.task(name="crash", retries=0)
def crash():
    os._exit(3)

@app.task(name="wait", retries=4)
def wait():
    while not os.path.exists("go"):
        time.sleep(0.01)
"""


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file", "postgres", "http"])
def test_a_supervised_worker_reports_for_its_children(store: str, tmp_path: Path):
    (tmp_path / "tasks.py").write_text(TASKS)
    database = postgres.fresh_schema() if store == "postgres" else str(tmp_path / "mq.db")
    environment = {name: value for name, value in os.environ.items() if "MQLITE_" not in name}
    with ExitStack() as stack:
        mq = stack.enter_context(mqlite.open(database))
        mq.create_queue("default", max_delivery_count=100)
        if store == "http":
            url = stack.enter_context(serving(mq, tokens=["mqk_admin"]))
            key = mq.create_key(mqlite.generate_key_id(), name="w", permissions=["listen"])
            environment |= {"MQLITE_ENDPOINT": url, "MQLITE_TOKEN": key.token}
        else:
            environment["MQLITE_DB"] = database
        command = [sys.executable, "-m", "mqlite", "worker", "tasks:app", "--processes", "2"]
        process = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=environment))
        stack.callback(process.kill)

        first, last = finished(mq, mq.enqueue("default", json={"args": [{}]}, subject="mail"))
        assert [(a.number, a.max_attempts) for a in (first, last)] == [(1, 2), (2, 2)]
        assert (last.outcome, last.error_type) == ("rejected", "KeyError")
        assert last.location == "tasks.py:6 in format_listener_address"
        assert 'return user["email"]' in last.traceback
        crashed = finished(mq, mq.enqueue("default", json={}, subject="crash"))[-1]
        assert (crashed.error_type, crashed.worker) == ("mqlite.WorkerCrashed", last.worker)

        waiting = mq.enqueue("default", json={}, subject="wait")
        eventually(lambda: [a for a in mq.attempts(waiting) if a.worker])
        [worker] = mq.list_workers()
        assert (worker.pid, worker.busy, worker.running[0].max_attempts) == (process.pid, 1, 5)
        assert worker.running[0].pid != process.pid
        mq.drain_worker(worker)
        (tmp_path / "go").touch()
        assert process.wait(PATIENCE_S) == 0
        assert (mq.get_job(waiting).state, mq.list_workers()) == ("completed", [])
        stats = {each.task: (each.succeeded, each.failed > 0) for each in mq.task_stats()}
        assert stats == {"mail": (0, True), "crash": (0, True), "wait": (1, False)}
