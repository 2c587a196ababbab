"""A running job replaces what it counts against its quota."""

import pytest

import mqlite
from contract.looks import SECOND, one
from contract.test_quotas import COUNTS, MINUTE, add, started, used
from mqlite.requests.activity import GetTimeline
from mqlite.requests.controls import ReportCost


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q", lock_duration="1h")


def report(mq, message, cost):
    mq.do(ReportCost.for_message("q", message, cost))


@COUNTS
def test_a_lower_cost_admits_waiting_jobs_and_is_refunded_once(mq, count):
    add(mq, "1 2 3 4", 40, count=count)
    first, _ = mq.receive("q", max_messages=2)
    for cost in 30, 30, 10, 10:
        report(mq, first, cost)
    assert (started(mq), used(mq)) == ("3", 90)
    assert [mq.do(GetTimeline(id=id_)).reported_cost for id_ in "12"] == [10, 0]
    assert mq.get_job("1").cost == 40


@COUNTS
def test_a_cost_above_the_quota_stops_the_key_for_one_period(world, mq, count):
    add(mq, "1", 40, count=count)
    report(mq, message := one(mq, "q"), 500)
    message.complete()
    add(mq, "2", 1, count=count)
    world.later(MINUTE - 1)
    assert (started(mq), used(mq)) == ("", 500)
    world.later(1)
    assert started(mq) == "2"


@COUNTS
@pytest.mark.parametrize("ending", ["abandon", "reject"])
def test_the_next_run_pays_the_estimate_and_the_last_one_cannot_report(mq, count, ending):
    add(mq, "1", 40, count=count)
    report(mq, first := one(mq, "q"), 10)
    getattr(first, ending)()
    if ending == "reject":
        mq.retry_job("1")
    second = one(mq, "q")
    with pytest.raises(mqlite.LockLost):
        report(mq, first, 1)
    assert used(mq) == 50
    report(mq, second, 5)
    assert used(mq) == 15


def test_a_released_job_that_counts_starts_corrects_only_its_new_start(mq):
    add(mq, "1", 40, count="starts")
    report(mq, first := one(mq, "q"), 10)
    first.release()
    report(mq, one(mq, "q"), 5)
    assert used(mq) == 15


def test_a_renewed_run_corrects_its_own_start(world, mq):
    add(mq, "1", 40, count="starts")
    first = one(mq, "q")
    world.later(30 * SECOND)
    add(mq, "2", 40, count="starts"), one(mq, "q")
    first.renew()
    report(mq, first, 10)
    assert used(mq) == 50
    world.later(30 * SECOND)
    assert used(mq) == 40


def test_a_run_that_has_outlasted_its_period_refunds_no_other_run(world, mq):
    add(mq, "1 2", 40, count="starts")
    first = one(mq, "q")
    world.later(1)
    one(mq, "q")
    world.later(MINUTE - 1)
    report(mq, first, 10)
    assert used(mq) == 40


@COUNTS
@pytest.mark.parametrize("per", ["10s", "1h"])
def test_a_report_follows_a_changed_period(world, mq, count, per):
    add(mq, "1", 40, count=count)
    message = one(mq, "q")
    world.later(5 * SECOND)
    mq.set_limit("k", quota=200, per=per)
    report(mq, message, 10)
    assert used(mq) == 10
    mq.reset_limit("k")
    report(mq, message, 20)
    add(mq, "2", 1, count=count)
    assert used(mq) == 21


@pytest.mark.parametrize("numbers", [{"concurrency": 1}, {"rate": 9, "count": "starts"}], ids=str)
def test_a_report_counts_against_the_quota_of_an_override(mq, numbers):
    mq.set_limit("k", quota=100)
    add(mq, "1", **numbers)
    report(mq, message := one(mq, "q"), 100)
    message.complete()
    add(mq, "2", **numbers)
    assert (started(mq), used(mq)) == ("", 100)


@pytest.mark.parametrize("limit", [None, mqlite.limit("k", rate=5)])
def test_without_a_quota_a_report_has_no_effect(mq, limit):
    mq.enqueue("q", id="1", limit=limit)
    report(mq, one(mq, "q"), 50)
    assert mq.do(GetTimeline(id="1")).reported_cost == 0


@pytest.mark.parametrize("fields", [{"cost": 0}, {"cost": 2**62}, {"received_at_ms": 0}], ids=str)
def test_bad_fields_are_refused(mq, fields):
    with pytest.raises(mqlite.InvalidArgument, match=next(iter(fields))):
        mq.do(ReportCost(queue="q", **{"cost": 1, "received_at_ms": 1} | fields))
