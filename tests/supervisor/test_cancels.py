"""A cancel stops its own job with all its work, and no other job."""

import pytest

import mqlite
from supervisor.conftest import alive
from support.patience import eventually


@pytest.fixture(autouse=True)
def _(site):
    site.mq.create_queue("q")
    site.mq.create_queue("cleanups")


def enqueue_with_cleanup(site, action, name):
    step = mqlite.job("q", json=[action, name], id=name)
    site.mq.enqueue_batch(mqlite.chain(step, on_cancel=mqlite.job("cleanups", id="cleanup")))


@pytest.mark.parametrize("has_neighbor", [True, False])
def test_a_thread_call_gets_the_grace_and_its_process_stays(site, has_neighbor):
    site.start(grace="10m", drain_timeout=0, concurrency=2, **{"async": True})
    if has_neighbor:
        site.enqueue("wait", "neighbor")
        site.until("began", "neighbor")
    enqueue_with_cleanup(site, "wait", "canceled")
    child = site.until("began", "canceled")
    site.mq.cancel_job("canceled")
    site.until("ended", "canceled")
    assert site.mq.receive("cleanups", wait="1s") == []
    site.open("canceled")
    eventually(lambda: site.mq.list_jobs("cleanups"))
    site.enqueue("return", "next")
    assert site.until("began", "next") == child
    assert site.pids("began", "neighbor") == [child] * has_neighbor


def test_a_subprocess_ends_before_the_cleanup_and_spares_the_other_jobs(site):
    site.start(grace="200ms", drain_timeout="10m", concurrency=2, **{"async": True})
    site.enqueue("shell", "neighbor")
    of_neighbor = site.until("descendant", "neighbor")
    enqueue_with_cleanup(site, "shell", "canceled")
    command = site.until("descendant", "canceled")
    site.mq.cancel_job("canceled")
    eventually(lambda: site.mq.list_jobs("cleanups"))
    assert (alive(command), alive(of_neighbor)) == (False, True)
    assert site.names("began").count("neighbor") == 1


def test_an_idle_process_pool_is_no_work_of_the_job_that_first_used_it(site):
    site.start(grace="10m", drain_timeout=0, concurrency=2, **{"async": True})
    site.enqueue("wait", "neighbor")
    child = site.until("began", "neighbor")
    enqueue_with_cleanup(site, "idle-pool", "canceled")
    pooled = site.until("descendant", "canceled")
    site.mq.cancel_job("canceled")
    eventually(lambda: site.mq.list_jobs("cleanups"))
    site.enqueue("return", "next")
    assert (site.until("began", "next"), alive(pooled)) == (child, True)


@pytest.mark.parametrize("action", ["consumer", "multiprocessing", "busy-pool", "anyio"])
def test_a_process_that_other_jobs_may_use_ends_after_them_and_before_the_cleanup(site, action):
    # The handler itself must stop within the grace, or its neighbor is killed with it.
    site.start(grace="1s", drain_timeout=0, concurrency=2, **{"async": True})
    site.enqueue("wait", "neighbor")
    site.until("began", "neighbor")
    enqueue_with_cleanup(site, action, "canceled")
    shared = site.until("descendant", "canceled")
    site.mq.cancel_job("canceled")
    site.until("ended", "canceled")
    assert site.mq.receive("cleanups", wait="2s") == []
    assert alive(shared)
    site.open("neighbor")
    eventually(lambda: site.mq.list_jobs("cleanups"))
    assert not alive(shared)
    assert site.names("began").count("neighbor") == 1


@pytest.mark.realtime
def test_a_timed_out_attempt_lasts_until_its_subprocess_has_ended(site):
    options = {"async": True, "grace": "200ms", "drain_timeout": "10m"}
    site.declare({"limited": {"timeout": "3s", **options}, "q": options})
    site.mq.create_queue("limited", max_delivery_count=1)
    site.enqueue("wait", "neighbor")
    site.start()
    child = site.until("began", "neighbor")
    site.enqueue("shell", "slow", "limited")
    assert site.finished("slow").error.startswith("TimeoutError")
    assert not alive(site.until("descendant", "slow"))
    assert alive(child)


@pytest.mark.realtime
def test_jobs_that_time_out_together_get_no_grace_for_their_thread_calls(site):
    site.declare({"limited": {"timeout": "1s", "async": True, "grace": "10m", "concurrency": 2}})
    site.mq.create_queue("limited", max_delivery_count=1)
    for name in "ab":
        site.enqueue("wait", name, "limited")
    site.start()
    assert [site.finished(name).state for name in "ab"] == ["failed"] * 2


@pytest.mark.realtime
def test_a_call_that_hangs_in_a_pool_does_not_outlast_its_timeout(site):
    options = {"async": True, "grace": "200ms", "drain_timeout": "200ms"}
    site.declare({"limited": {"timeout": "5s", **options}, "q": options})
    site.mq.create_queue("limited", max_delivery_count=1)
    site.enqueue("wait", "neighbor")
    site.start()
    site.until("began", "neighbor")
    site.enqueue("busy-pool", "slow", "limited")
    assert site.finished("slow").error.startswith("TimeoutError")
