"""Timeouts and cancellation end the work before anything follows it."""

import re
import time

import pytest

import mqlite
from supervisor.conftest import alive, everywhere
from support import postgres
from support.patience import eventually

pytestmark = pytest.mark.realtime


@everywhere
def test_a_hung_job_and_its_descendants_are_killed_before_its_retry(site):
    site.mq.create_queue("q", max_delivery_count=2)
    site.enqueue("hang", "a")
    site.start(timeout="1s", grace=0, concurrency=2)
    first, descendant = site.until("began", "a"), site.until("descendant", "a")
    site.until("began", "a", times=2)
    assert not alive(first)
    eventually(lambda: not alive(descendant))
    job = site.finished("a")
    assert (job.state, job.attempts) == ("failed", 2)
    assert job.error == "TimeoutError: the handler timed out after 1 s"


@pytest.mark.parametrize(("action", "awaited"), [("cooperate", False), ("sleep", True)])
def test_a_handler_that_stops_on_timeout_keeps_its_process(site, action, awaited):
    site.mq.create_queue("q", max_delivery_count=1)
    site.enqueue(action, "a")
    site.enqueue("return", "next")
    site.start(timeout="1s", grace="1m", **{"async": awaited})
    assert site.finished("a").error.startswith("TimeoutError")
    assert site.until("ended", "a") == site.until("began", "next")


@pytest.mark.parametrize(
    ("action", "options", "function", "line"),
    [
        ("sleep", {}, "work", "time.sleep(600)"),
        ("sleep", {"callbacks": True}, "work", "time.sleep(600)"),
        ("cooperate", {"grace": "1m"}, "work", "message.lost|time.sleep(0.01)"),
        ("sleep", {"async": True, "grace": "1m"}, "work_async", "await asyncio.sleep(600)"),
        ("block", {"async": True}, "work_async", "time.sleep(600)"),
        ("sleep", {"tracebacks": False}, "work", ""),
    ],
)
def test_a_timeout_shows_where_the_handler_was(site, action, options, function, line):
    site.mq.create_queue("q", max_delivery_count=1)
    site.enqueue(action, "a")
    site.start(**{"timeout": "2s", "grace": 0} | options)
    [attempt] = site.mq.attempts(site.finished("a"))
    assert attempt.error_type == "TimeoutError"
    assert re.fullmatch(rf"application.py:\d+ in {function}", attempt.location)
    if not line:
        assert not attempt.traceback
        return
    assert "application.py" in attempt.traceback.splitlines()[1]
    assert any(each in attempt.traceback for each in line.split("|"))
    assert attempt.traceback.endswith("TimeoutError: the handler timed out after 2 s\n")


def test_a_thread_that_a_canceled_task_leaves_behind_is_ended(site):
    site.mq.create_queue("q", max_delivery_count=1)
    site.enqueue("thread", "a")
    site.start(timeout="500ms", grace="1m", **{"async": True})
    assert site.finished("a").error.startswith("TimeoutError")
    assert not alive(site.until("began", "a"))


def test_an_attempt_lasts_until_the_thread_that_it_left_is_ended(site):
    site.declare({"q": {"timeout": "500ms", "async": True}, "other": {}})
    site.mq.create_queue("q", max_delivery_count=1)
    site.mq.create_queue("other")
    site.enqueue("wait", "neighbor", "other")
    site.start()
    site.until("began", "neighbor")
    site.enqueue("thread", "a")
    site.until("ended", "a")
    time.sleep(2)
    site.open("neighbor")
    [attempt] = site.mq.attempts(site.finished("a"))
    assert attempt.ran_ms >= 2000


@pytest.mark.parametrize("blocker_timeout", [{"timeout": "1s"}, {}])
def test_a_task_is_not_charged_for_a_neighbor_that_blocks_the_loop(site, blocker_timeout):
    options = {"async": True, "grace": 0, "drain_timeout": "8s"}
    site.declare({"q": {"timeout": "4s", **options}, "other": blocker_timeout | options})
    site.mq.create_queue("q", max_delivery_count=2)
    site.mq.create_queue("other", max_delivery_count=1)
    site.start()
    eventually(lambda: site.mq.list_workers())
    site.enqueue("wait", "good")
    site.until("began", "good")
    site.enqueue("block", "bad", "other")
    site.until("began", "bad")
    site.open("good")
    good = site.finished("good")
    assert (good.state, good.attempts) == ("completed", 1)
    assert ("TimeoutError" if blocker_timeout else "WorkerCrashed") in site.finished("bad").error
    blocked = r"while the event loop was running message \d+ of 'other' at application.py:\d+ in"
    eventually(lambda: re.search(blocked, site.log))
    assert "of 'q' has not stopped after a timeout\n" not in site.log


def test_jobs_are_not_charged_for_a_neighbor_that_keeps_the_gil(site):
    site.declare(dict.fromkeys(("q", "once", "other"), {"timeout": "5s", "grace": 0}))  # noqa: RUF024
    for queue, attempts in ("q", 2), ("once", 1), ("other", 1):
        site.mq.create_queue(queue, max_delivery_count=attempts)
    site.start()
    eventually(lambda: site.mq.list_workers())
    site.enqueue("wait", "good")
    site.enqueue("wait", "single", "once")
    site.until("began", "good")
    site.until("began", "single")
    site.enqueue("gil-forever", "bad", "other")
    site.until("began", "good", times=2)
    site.open("good")
    good = site.finished("good")
    assert (good.state, good.attempts) == ("completed", 1)
    for name in ("single", "bad"):
        assert site.finished(name).error == (
            "TimeoutError: the handler timed out after 5 s; it or another job in its process kept"
            " the GIL"
        )
        assert site.names("began").count(name) == 1


def test_neighbors_finish_while_a_new_child_takes_the_next_jobs(site):
    site.declare({"q": {"timeout": "200ms", "grace": 0}, "other": {"concurrency": 2}})
    site.mq.create_queue("q", max_delivery_count=1)
    site.mq.create_queue("other")
    site.enqueue("wait", "neighbor", "other")
    site.start()
    old = site.until("began", "neighbor")
    site.enqueue("sleep", "hung")
    eventually(lambda: "has not stopped after a timeout" in site.log)
    site.enqueue("wait", "second", "other")
    site.enqueue("return", "third", "other")
    assert site.until("began", "second") != old
    assert site.mq.get_job("hung").state == "running"
    assert "third" not in site.names("began")  # concurrency holds over both children
    site.open("neighbor")
    assert site.finished("hung").state == "failed"
    assert not alive(old)
    assert [site.finished(name).attempts for name in ("neighbor", "third")] == [1, 1]


def test_neighbors_are_not_killed_if_the_job_stops_after_all(site):
    site.declare({"q": {"timeout": "200ms", "grace": 0}, "other": {"drain_timeout": "4s"}})
    site.mq.create_queue("q", max_delivery_count=1)
    site.mq.create_queue("other")
    site.enqueue("wait", "neighbor", "other")
    site.start()
    site.until("began", "neighbor")
    site.enqueue("wait", "late")
    eventually(lambda: "has not stopped after a timeout" in site.log)
    site.open("late")
    assert site.finished("late").error.startswith("TimeoutError")
    time.sleep(4.5)
    site.open("neighbor")
    assert site.finished("neighbor").state == "completed"
    assert site.names("began").count("neighbor") == 1


@everywhere
def test_neighbors_that_do_not_finish_are_released_unless_they_have_one_attempt(site):
    site.declare({"q": {"timeout": "200ms"}, "long": {}, "once": {}})
    for queue, attempts in ("q", 1), ("long", 2), ("once", 1):
        site.mq.create_queue(queue, max_delivery_count=attempts)
    site.enqueue("wait", "long", "long")
    site.enqueue("wait", "once", "once")
    site.start("--grace=0", "--drain-timeout=200ms")
    site.until("began", "long")
    site.until("began", "once")
    site.enqueue("sleep", "hung")
    site.until("began", "long", times=2)
    site.open("long")
    assert site.finished("long").attempts == 1
    assert (
        "has not stopped after a timeout; the job may not be the cause"
        in site.finished("once").error
    )
    assert site.names("began").count("once") == 1


@everywhere
def test_a_canceled_job_keeps_its_limit_until_it_is_killed(site):
    site.declare({"q": {"concurrency": 2, "grace": "3s"}, "idle": {}})
    site.mq.create_queue("q", lock_duration="2s")
    site.mq.create_queue("idle")
    limit = mqlite.limit("printer", concurrency=1)
    site.enqueue("sleep", "a", limit=limit)
    site.enqueue("return", "b", limit=limit)
    site.start()
    first = site.until("began", "a")
    assert site.mq.cancel_job("a").state == "canceled"
    assert site.until("began", "b") != first
    assert not alive(first)


def test_a_job_that_hangs_with_the_write_lock_does_not_wait_for_its_neighbors(site):
    site.declare({"q": {"timeout": "1s"}, "other": {}})
    site.mq.create_queue("q", max_delivery_count=1)
    site.mq.create_queue("other")
    site.enqueue("wait", "neighbor", "other")
    site.start("--grace=0", "--drain-timeout=1h")
    site.until("began", "neighbor")
    site.enqueue("lock-and-hang", "hung")
    site.until("began", "neighbor", times=2)
    site.open("neighbor")
    assert site.finished("hung").error.startswith("TimeoutError")
    assert site.finished("neighbor").attempts == 1


@pytest.mark.parametrize("store", ["postgres"])
@pytest.mark.parametrize(
    ("action", "options"), [("sleep", {"grace": 0}), ("thread", {"grace": "1h", "async": True})]
)
def test_a_job_whose_lease_has_run_out_in_an_outage_is_killed(site, action, options):
    site.mq.create_queue("q", lock_duration="2s")
    site.enqueue(action, "a")
    site.start(concurrency=2, **options)
    first = site.until("began", "a")
    with postgres.frozen():
        eventually(lambda: not alive(first))
    assert site.until("began", "a", times=2) != first


def test_callbacks_see_timeouts_and_crashes(site):
    site.mq.create_queue("q")
    site.enqueue("sleep", "hung")
    site.enqueue("exit", "crashed")
    site.start(timeout="1s", grace=0, callbacks=True)
    site.until("TimeoutError", "hung")
    site.until("WorkerCrashed", "crashed")
    eventually(lambda: site.mq.stats("q").scheduled == 2)  # by `retry_delay`


def test_a_cron_function_has_a_timeout_and_skipped_runs_are_logged(site):
    site.declare({}, cron="2s")
    site.start("--grace=0")
    eventually(site.mq.list_schedules)
    site.mq.run_schedule("nightly")
    first = site.until("began", "nightly")
    assert site.mq.run_schedule("nightly").status == "skipped"
    eventually(lambda: "skipped a run of schedule 'nightly'" in site.log)
    site.until("began", "nightly", times=2)
    assert not alive(first)
    site.open("nightly")
    eventually(lambda: site.mq.schedule_runs("nightly")[-1].status == "completed")
    assert site.log.count("skipped a run") == 1
