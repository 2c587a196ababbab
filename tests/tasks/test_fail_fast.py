"""A gather with `fail_fast` cancels its other children, and one retry continues them."""

import psycopg
import pytest

import mqlite
from joins.servers import arguments
from mqlite import current_task, testing
from mqlite.engine.jobs.cancel_call_enqueueing import catch_up
from mqlite.requests.resumable import Gather
from mqlite.stores.postgres.location import parse_location
from mqlite.testing.inline import InlineRunner
from mqlite.types.jobs import STOPPED_BY_GATHER_ERROR
from support import postgres


class Feed:
    """A parent whose calls a test chooses. The rows in `bad` fail."""

    def __init__(self, app, **parent_options):
        self.app, self.ran, self.bad = app, [], {"bad"}
        self.row = app.task(self._row, name="row", retries=0)
        self.parent = app.task(self._parent, name="parent", **parent_options)
        self.calls, self.options = {}, {"fail_fast": True}

    def _row(self, name: str) -> str:
        self.ran.append(name)
        if name in self.bad:
            raise ValueError(name)
        return name

    def _parent(self, name: str):
        results = current_task().gather("rows", self.calls[name](), **self.options)
        return [each.job.state if isinstance(each, mqlite.JobFailed) else each for each in results]

    def job(self, name, **options):
        return self.row.using(id=name, **options).job(name)

    def start(self, calls):
        self.calls["top"] = calls
        job = self.parent.using(id="top").enqueue("top")
        testing.work(self.app)
        return job

    def state(self, job_id):
        return self.app.mq.get_job(job_id).state


@pytest.fixture
def feed(stored_app, monkeypatch):
    # Through a broker, the test queue would otherwise race with the cancel of the other children.
    receive = InlineRunner._receive_batch
    monkeypatch.setattr(
        InlineRunner,
        "_receive_batch",
        lambda self: stored_app.mq.core.run_plan(catch_up()) or receive(self),
    )
    return Feed(stored_app)


def test_the_first_failure_stops_the_rest_and_one_retry_continues_them(feed):
    names = ["a", "bad", *map(str, range(30))]
    job = feed.start(lambda: [*map(feed.job, names)])
    assert feed.ran == ["a", "bad"]
    status = job.status()
    assert (status.state, status.children) == (
        "failed",
        {"completed": 1, "failed": 1, "canceled": 30},
    )
    assert "ValueError: bad" in status.error
    feed.bad.clear()
    retried = job.retry()
    assert ({*retried.restored}, retried.still_canceled) == ({*names[2:]}, [])
    assert job.result() == names
    assert sorted(feed.ran) == sorted([*names, "bad"])


def test_by_default_a_gather_waits_for_all_children(feed):
    feed.options = {}
    feed.start(lambda: [feed.job("bad"), feed.job("b")])
    assert feed.ran == ["bad", "b"]


def test_return_exceptions_shows_which_children_to_undo(feed):
    feed.options["return_exceptions"] = True
    job = feed.start(lambda: [*map(feed.job, ["a", "bad", "c"])])
    assert job.result() == ["a", "failed", "canceled"]


def test_a_canceled_child_is_the_cause_and_stays_canceled(feed):
    job = feed.start(lambda: [feed.job(name, delay="1h") for name in "abc"])
    feed.app.mq.cancel_job("b", "withdrawn")
    with pytest.raises(mqlite.JobFailed, match="withdrawn"):
        job.result()
    retried = job.retry()
    assert (retried.restored, retried.still_canceled) == ([], ["a", "b", "c"])
    assert feed.app.mq.retry_job("b").restored == ["a", "c"]
    assert job.result(timeout="2h") == ["a", "b", "c"]


def test_a_revived_child_keeps_its_delay_and_a_private_one_is_listed(feed):
    job = feed.start(
        lambda: [
            feed.job("bad"),
            feed.job("late", delay="1d"),
            feed.job("secret", keep_arguments=False),
        ]
    )
    retried = job.retry()
    assert (retried.restored, retried.still_canceled) == (["late"], ["secret"])
    assert feed.state("late") == "scheduled"


def test_it_spares_shared_children_and_failure_handlers_and_waits_for_them(feed):
    feed.row.using(id="shared", delay="1h").enqueue("shared")
    job = feed.start(
        lambda: [
            mqlite.chain(feed.job("bad"), feed.job("b"), on_failure=feed.job("alert")),
            mqlite.chain(
                feed.job("c"),
                feed.job("d"),
                on_failure=feed.job("unneeded"),
                on_cancel=feed.job("cleanup"),
            ),
            feed.job("shared"),
        ]
    )
    assert (sorted(feed.ran), job.status().state) == (["alert", "bad", "cleanup"], "blocked")
    testing.later(feed.app, "1h")
    testing.work(feed.app)
    assert (feed.ran[-1], job.status().state) == ("shared", "failed")
    feed.bad.clear()
    with pytest.warns(UserWarning, match="cleanup"):
        job.retry()
    assert job.result()[:2] == ["bad", "b"]
    assert feed.state("d") == "completed"


@pytest.mark.parametrize("retried", ["top", "bad"])
def test_a_retry_also_continues_the_children_of_a_parent_that_still_waits(feed, retried):
    feed.row.using(id="shared", delay="1h").enqueue("shared")
    job = feed.start(lambda: [*map(feed.job, ["bad", "b", "shared"])])
    assert feed.state("b") == "canceled"
    feed.bad.clear()
    feed.app.mq.retry_job(retried)
    assert job.result(timeout="2h") == ["bad", "b", "shared"]


@pytest.mark.parametrize("bulk", [False, True])
def test_one_retry_reaches_any_depth_although_two_branches_have_failed(feed, bulk):
    feed.bad = {"left 0", "right 0"}
    feed.row.using(id="shared", delay="1h").enqueue("shared")
    for side, extra in ("left", []), ("right", ["shared"]), ("idle", []):
        names = [f"{side} 0", f"{side} 1", *extra]
        delay = "1m" if side == "idle" else None
        feed.calls[side] = lambda n=names, d=delay: [feed.job(each, delay=d) for each in n]
    sides = "right", "idle", "left"
    job = feed.start(lambda: [feed.parent.using(id=side).job(side) for side in sides])
    assert [*map(feed.state, ("top", *sides))] == ["failed", "canceled", "canceled", "failed"]
    feed.bad.clear()
    if bulk:
        feed.app.mq.retry_matching(job="top")
    else:
        assert job.retry().still_canceled == []
    assert [len(each) for each in job.result(timeout="2h")] == [3, 2, 2]


def test_a_revived_chain_keeps_its_failure_handler(feed):
    steps = lambda: mqlite.chain(feed.job("b"), feed.job("c"), on_failure=feed.job("refund"))  # noqa: E731
    job = feed.start(lambda: [feed.job("bad"), steps()])
    assert feed.ran == ["bad"]
    feed.bad = {"c"}
    assert {*job.retry().restored} == {"b", "c", "refund"}
    with pytest.raises(mqlite.JobFailed, match="ValueError: c"):
        job.result()
    assert feed.ran[-2:] == ["c", "refund"]


def test_a_redrive_does_not_cancel_the_child_that_it_has_redriven(feed):
    feed.row = feed.app.task(feed._row, name="late row", retries=0, queue="rows")
    job = feed.start(lambda: [mqlite.chain(feed.job("bad"), feed.job("next")), feed.job("b")])
    feed.bad.clear()
    mq = feed.app.mq
    mq.pause_queue("rows")
    assert mq.redrive("rows").count + mq.redrive("default").count == 2
    testing.work(feed.app)
    mq.resume_queue("rows")
    with pytest.raises(mqlite.JobFailed):
        job.result()
    assert feed.state("bad") == "completed"


def test_a_retry_does_not_revive_a_child_whose_canceled_run_goes_on(stored_app):
    mq = stored_app.mq
    mq.create_queue("q", lock_duration="30s")
    mq.enqueue("q", id="parent")
    [parent] = mq.receive("q")
    children = [mqlite.job("q", id=name) for name in ("slow", "bad")]
    mq.do(Gather("q", *parent.lease, name="rows", jobs=children, fail_fast=True))
    mq.receive("q", max_messages=2)[1].reject("invalid")
    mq.core.run_plan(catch_up())
    assert mq.retry_job("bad").still_canceled == ["slow"]
    mq.core.run_plan(catch_up())
    assert [each.job_id for each in mq.receive("q", max_messages=9)] == ["bad"]


def test_the_parent_fails_as_usual(app):
    feed = Feed(app, on_failure="alert")
    app.task(lambda job: feed.ran.append("alert"), name="alert")
    feed.calls["top"] = lambda: [feed.job("bad"), feed.job("b")]
    app.enqueue_batch(mqlite.chain(feed.parent.job("top"), on_cancel=feed.job("cleanup")))
    testing.work(app)
    assert feed.ran == ["bad", "alert"]


@pytest.mark.parametrize("reports", [True, False])
def test_the_parent_continues_only_once_a_canceled_run_has_stopped(stored_app, reports):
    mq = stored_app.mq
    mq.create_queue("q", lock_duration="30s")
    mq.enqueue("q", id="parent")
    [parent] = mq.receive("q")
    children = [mqlite.job("q", id=name) for name in ("slow", "bad")]
    mq.do(Gather("q", *parent.lease, name="rows", jobs=children, fail_fast=True))
    slow, bad = mq.receive("q", max_messages=2)
    bad.reject("invalid")
    testing.later(stored_app, "20s")
    assert [mq.get_job(each).state for each in ("slow", "parent")] == ["canceled", "blocked"]
    if reports:
        mq.release_batch("q", [slow.lease])  # A worker reports the stop in this way.
    else:
        testing.later(stored_app, "2m")
    mq.core.run_plan(catch_up())
    assert [each.job_id for each in mq.receive("q")] == ["parent"]


def test_a_gather_over_its_limit_can_be_caught_but_is_not_retried(app, monkeypatch):
    monkeypatch.setattr("mqlite.tasks.steps.waits.MAX_JOBS_PER_ENQUEUE", 2)
    feed = Feed(app)
    status = feed.start(lambda: [*map(feed.job, "abc")]).status()
    assert (status.state, status.attempts) == ("failed", 1)
    assert "MessageTooLarge" in status.error


@pytest.mark.slow
@pytest.mark.parametrize("fails", [True, False])
def test_a_chain_that_is_being_settled_keeps_its_failure_handler(fails):
    url, clock = postgres.fresh_schema(), mqlite.ManualClock()
    with mqlite.open(url, clock=clock) as mq:
        mq.create_queue("q", lock_duration="30s")
        mq.enqueue("q", id="parent")
        [parent] = mq.receive("q")
        bad, charge, ship, refund = (
            mqlite.job("q", id=id_) for id_ in ("bad", "charge", "ship", "refund")
        )
        jobs = [bad, *mqlite.chain(charge, ship, on_failure=refund)]
        mq.do(Gather("q", *parent.lease, name="all", jobs=jobs, fail_fast=True))
        bad, charge = mq.receive("q", max_messages=2)
        with psycopg.connect(**arguments(url)) as settling:
            table = f"{parse_location(url).schema}.mqlite_messages"
            settling.execute(f"SELECT 1 FROM {table} WHERE seq = {charge.seq_number} FOR UPDATE")
            bad.reject()
            mq.core.run_plan(catch_up())
        charge.reject() if fails else charge.complete()
        clock.advance(5000)
        mq.core.run_plan(catch_up())
        assert [mq.get_job(id_).state for id_ in ("ship", "refund")] == [
            "canceled",
            "queued" if fails else "canceled",
        ]
        # A retry of the parent revives the jobs that have this error.
        assert (mq.get_job("refund").error == STOPPED_BY_GATHER_ERROR) == (not fails)
