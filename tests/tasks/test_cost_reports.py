"""`report_cost` in tasks, and limits that a step bypasses."""

import sqlite3
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial, wraps
from unittest.mock import Mock

import pytest

import mqlite
from mqlite import current_task, testing
from mqlite.requests.controls import ReportCost
from mqlite.tasks.steps import cost_reporting
from mqlite.types.jobs import MAX_QUOTA
from support.patience import PATIENCE_S
from tasks import test_proxies
from tasks.test_proxies import finished, working

proxy = test_proxies.proxy
LIMIT = mqlite.limit("llm", quota=100, per="1h", cost=60, count="starts")
KINDS = pytest.mark.parametrize("kind", ["sync", "async", "sync in async"])


def reporting_task(app, kind, cost=9.5):
    def sync():
        current_task().report_cost(cost)

    async def with_await():
        await current_task().areport_cost(cost)

    async def without_await():
        sync()

    function = {"sync": sync, "async": with_await, "sync in async": without_await}[kind]
    return app.task(name="call", limit=LIMIT, retries=0)(function)


def used(mq):
    return mq.list_limits()[0].quota_used


@KINDS
def test_reports_let_more_jobs_into_a_period(app, kind):
    call = reporting_task(app, kind)
    jobs = [call.enqueue() for _ in range(6)]
    testing.work(app)
    assert [job.status().state for job in jobs] == 5 * ["completed"] + ["limited"]
    assert used(app.mq) == 50


@pytest.mark.parametrize(("cost", "counted"), [(0, 1), (1e30, MAX_QUOTA)])
def test_a_cost_is_clamped(app, cost, counted):
    reporting_task(app, "sync", cost).enqueue().result()
    assert used(app.mq) == counted


@pytest.mark.parametrize("cost", [-1, None, "5", True, float("nan"), float("inf")])
def test_a_bad_cost_is_refused_even_in_a_direct_call(cost):
    with pytest.raises(mqlite.InvalidArgument, match="cost must be a number"):
        current_task().report_cost(cost)


def test_a_direct_call_changes_no_charge(app):
    call = reporting_task(app, "sync")
    call()
    app.task(name="caller", limit=LIMIT)(lambda: call()).enqueue().result()
    assert used(app.mq) == 60


@pytest.mark.parametrize("has_context", [False, True])
def test_a_report_from_a_thread_counts_or_is_logged(app, caplog, has_context):
    @app.task(limit=LIMIT)
    def call():
        task = current_task()
        with ThreadPoolExecutor() as pool:
            pool.submit(lambda: (task if has_context else current_task()).report_cost(5)).result()

    call.enqueue().result()
    logged = caplog.text.count("report_cost has no effect, because its thread lacks")
    assert (used(app.mq), logged) == ((5, 0) if has_context else (60, 1))


def test_a_stored_step_does_not_report_for_the_next_run(app):
    @app.task(limit=LIMIT)
    def flow():
        task = current_task()
        task.step("call", task.report_cost, 10)
        task.sleep("nap", "1s")

    flow.enqueue().result()
    assert used(app.mq) == 70


def test_a_canceled_task_gets_lock_lost(app):
    @app.task(limit=LIMIT)
    def call():
        app.mq.cancel_job(current_task().id)
        with pytest.raises(mqlite.LockLost):
            current_task().report_cost(1)
        raised.append(True)

    raised = []
    call.enqueue()
    testing.work(app)
    assert (raised, used(app.mq)) == ([True], 60)


@pytest.mark.slow
def test_a_workers_key_may_report():
    with mqlite.open(":memory:") as mq, mq.serving(tokens=["t"]) as url:
        mq.create_queue("q")
        mq.enqueue("q", limit=LIMIT)
        key = mq.create_key(mqlite.generate_key_id(), name="worker", permissions=["listen"])
        with mqlite.connect(url, token=key.token) as worker:
            [message] = worker.receive("q")
            worker.do(ReportCost.for_message("q", message, 10))
        assert used(mq) == 10


@pytest.mark.slow
@KINDS
@pytest.mark.parametrize("fault", ["none", "unavailable", "internal", "silence"])
def test_a_failed_report_is_logged_and_the_job_completes(proxy, caplog, monkeypatch, kind, fault):
    def page_for(method, body):
        if method != "ReportCost" or fault == "none":
            return None
        if fault == "silence":
            has_finished.wait(PATIENCE_S)
        if fault == "unavailable":
            return 503, {"code": "unavailable", "message": "the database is down"}
        return 500, {"code": "internal", "message": "a bug"}

    if fault == "silence":
        monkeypatch.setattr(cost_reporting, "_MAX_WAIT_S", 0.05)
    app, has_finished, proxy.page_for = mqlite.App(proxy.url), threading.Event(), page_for
    call = reporting_task(app, kind)
    with working(app, proxy):
        job = finished(proxy, call.enqueue().id)
        has_finished.set()
    assert (job.state, used(proxy.mq)) == ("completed", 10 if fault == "none" else 60)
    assert caplog.text.count("report_cost has failed") == (fault != "none")


@pytest.mark.slow
def test_a_locked_file_does_not_fail_the_task(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(cost_reporting, "_MAX_WAIT_S", 0.05)
    app = mqlite.App(path := str(tmp_path / "mq.db"))

    @app.task(limit=LIMIT, retries=0)
    def call():
        with closing(sqlite3.connect(path, timeout=PATIENCE_S)) as other:
            other.execute("BEGIN IMMEDIATE")
            current_task().report_cost(10)

    with closing(app):
        job = call.enqueue()
        with working(app, app):
            job.result(PATIENCE_S)
    assert "report_cost has failed" in caplog.text


@pytest.mark.parametrize("kind", ["step", "astep", "partial", "direct call"])
def test_a_limited_task_as_a_step_runs_and_is_logged_once(app, caplog, kind):
    first = app.task(name="first", limit=mqlite.limit("api", rate=1))(lambda: 1)
    second = app.task(name="second", limit=lambda: LIMIT)(lambda: 2)
    calls = [partial(each) if kind == "partial" else each for each in (first, first, second)]

    @app.task
    def flow():
        return [current_task().step(str(number), call) for number, call in enumerate(calls)]

    @app.task
    async def async_flow():
        return [await current_task().astep(str(number), call) for number, call in enumerate(calls)]

    outer = app.task(name="outer")(lambda: flow())
    task = {"astep": async_flow, "direct call": outer}.get(kind, flow)
    with warnings.catch_warnings(action="error"):
        assert [task.enqueue().result() for _ in range(2)] == 2 * [[1, 1, 2]]
    logged = [text for text in caplog.messages if "limit does not apply" in text]
    assert ["task first" in text for text in logged] == [True, False]
    assert all("gather" in text for text in logged)


def test_a_step_reads_no_attribute_of_its_function(app, caplog):
    class Client:
        def __init__(self):
            self.path = []

        def __getattr__(self, name):
            if name.startswith("__"):
                raise AttributeError(name)
            self.path.append(name)
            return self

        def __call__(self):
            return "/".join(self.path)

    limited = app.task(name="limited", limit=1)(lambda: 1)
    enqueue_limited = wraps(limited)(lambda: bool(limited.enqueue()))

    @app.task
    def flow():
        current_task().step("enqueue", enqueue_limited)
        return current_task().step("list", Client().users.list)

    assert flow.enqueue().result() == "users/list"
    assert "limit" not in caplog.text


def test_other_steps_and_limited_children_are_not_logged(app, caplog):
    limited = app.task(name="limited", limit=1)(lambda: 1)
    unique = app.task(name="unique", unique=True)(lambda: 1)

    @app.task(limit=2)
    def flow():
        current_task().step("task", unique)
        current_task().step("mock", Mock(return_value=1))
        current_task().gather("children", [limited.job()])

    flow.enqueue().result()
    current_task().step("outside of a job", limited)
    assert "limit" not in caplog.text
