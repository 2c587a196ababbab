"""Calls that inherit different values share a unique job. Only a pause makes that a warning."""

import logging
from contextlib import contextmanager

import pytest

import mqlite
from mqlite.embedded.shared_jobs import tasks_with_shared_jobs
from mqlite.requests.jobs import Enqueue


@pytest.fixture(autouse=True)
def forget_logged_tasks():
    tasks_with_shared_jobs.reset()


def call(task="index", debounce=None, **properties):
    return mqlite.job(
        "q", subject=task, unique=repr(task), debounce=debounce, properties=properties
    )


def warnings_of(mq, *calls):
    enqueued = mq.do(Enqueue([*calls], inherited_properties=["request", "tenant"]))
    return [job.warning for job in enqueued if job.warning]


def test_only_a_pause_of_the_stored_value_warns(mq):
    mq.create_queue("q")
    mq.pause_property("tenant", "b")
    assert warnings_of(mq, call(request="1", tenant="a")) == []
    assert warnings_of(mq, call(request="2", tenant="b")) == []
    mq.pause_property("tenant", "a")
    assert warnings_of(mq, call(request="3", tenant="a")) == []
    [warning] = warnings_of(mq, call(request="4", tenant="c"))
    assert "'tenant' share one unique job of 'index', and the stored job's value is" in warning
    mq.resume_property("tenant", "a")
    assert warnings_of(mq, call(request="5", tenant="c")) == []


def test_a_debounce_warns_if_it_moves_the_job_into_a_pause_or_out_of_one(mq):
    mq.create_queue("q")
    mq.pause_property("tenant", "paused")
    tenants = "a", "b", "paused", "paused", "a", "b"
    counts = [len(warnings_of(mq, call(debounce="1m", tenant=each))) for each in tenants]
    assert counts == [0, 0, 1, 0, 1, 0]


@pytest.mark.parametrize("debounce", [None, "1m"])
def test_hundreds_of_request_ids_are_one_line_for_each_task(mq, caplog, debounce):
    mq.create_queue("q")
    mq.pause_property("tenant", "other")
    for task in "index", "site\nmap":
        calls = [call(task, debounce, request=f"secret {n}", tenant="a") for n in range(300)]
        for batch in calls[:290], *([each] for each in calls[290:]):
            assert warnings_of(mq, *batch) == []
    lines = [line for line in caplog.messages if "'request' share one unique job" in line]
    assert len(lines) == mq.stats("q").total == 2
    assert r"'site\nmap'" in lines[1]
    assert "secret" not in caplog.text


@contextmanager
def forwarding_logs(mq):
    """Installs a log handler that sends each warning to the queue "alerts"."""
    mq.create_queue("alerts")
    handler = logging.Handler(logging.WARNING)
    handler.handle = lambda record: mq.send("alerts", record.getMessage())
    logging.getLogger("mqlite").addHandler(handler)
    try:
        yield
    finally:
        logging.getLogger("mqlite").removeHandler(handler)


def test_a_log_handler_can_write_to_the_same_file(tmp_path):
    with mqlite.open(tmp_path / "q.db") as mq, forwarding_logs(mq):
        mq.create_queue("q")
        with mq.transaction() as tx:
            assert warnings_of(tx, call(request="1"), call(request="2")) == []
        assert mq.stats("alerts").total == 0
        assert warnings_of(mq, call(request="3")) == []
        [alert] = mq.peek("alerts")
        assert "share one unique job" in alert.text


@pytest.mark.costly
def test_the_log_stops_after_a_thousand_tasks(mq, caplog):
    mq.create_queue("q")
    warnings_of(mq, *(call(f"task {n}", request=id_) for n in range(1010) for id_ in "ab"))
    assert caplog.text.count("share one unique job") == 1000
