"""A job counts as failing from a failure until its next step or wait."""

import pytest

import mqlite
from contract.looks import HOUR, one
from contract.test_steps import ask
from mqlite.requests.resumable import Gather, Park, SaveCheckpoint

WAITS = {
    "sleep": lambda mq, held: ask(mq, Park, held, kind="sleep", name="w", after_ms=HOUR),
    "ended sleep": lambda mq, held: ask(mq, Park, held, kind="sleep", name="w"),
    "signal": lambda mq, held: ask(mq, Park, held, kind="wait", name="w"),
    "children": lambda mq, held: ask(mq, Gather, held, name="w", jobs=[mqlite.job("kids")]),
    "snooze": lambda mq, held: mq.abandon("q", *held.lease, delay="1h", snooze=True),
}


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q")
    mq.create_queue("kids")


def fail(mq, id_, delay=0):
    mq.enqueue("q", id=id_, subject="pay")
    one(mq, "q").abandon(error="bank is down", delay=delay)


def retrying(mq):
    return sum(group.retrying for group in mq.failure_groups(fresh=True))


@pytest.mark.parametrize("wait", WAITS)
def test_an_action_on_failures_spares_a_job_that_has_reached_a_wait(mq, wait):
    fail(mq, "failing", "1h")
    fail(mq, "recovered")
    WAITS[wait](mq, one(mq, "q"))
    before = mq.get_job("recovered")
    assert (before.error, before.awaits_retry) == ("", False)
    assert mq.get_job("failing").awaits_retry is True
    [group] = mq.failure_groups(fresh=True)
    assert group.retrying == 1
    assert [job.id for job in mq.find_jobs(error="bank").jobs] == ["failing"]
    assert [each.job_id for each in mq.peek("q", error="bank")] == ["failing"]
    assert mq.cancel_matching(error="bank", dry_run=True) == 1
    assert mq.delete_matching(group=group.id) == 1
    assert mq.get_job("recovered") == before


@pytest.mark.parametrize("kind", ["step", "checkpoint"])
def test_a_running_job_has_recovered_once_it_saves_progress(mq, kind):
    fail(mq, "order")
    held = one(mq, "q")
    assert mq.cancel_matching(error="bank", dry_run=True) == 1
    assert ask(mq, SaveCheckpoint, held, kind=kind, name="pay", value=1)
    assert (retrying(mq), mq.get_job("order").error) == (0, "")
    assert mq.cancel_matching(error="bank") == 0
    held.abandon(error="bank is down")
    assert (retrying(mq), mq.get_job("order").error) == (1, "bank is down")


def test_a_failure_after_a_wait_counts_again(mq, world):
    fail(mq, "order")
    WAITS["sleep"](mq, one(mq, "q"))
    assert retrying(mq) == 0
    world.later(HOUR)
    one(mq, "q").abandon(error="bank is down", delay="1h")
    assert (retrying(mq), mq.get_job("order").awaits_retry) == (1, True)
    assert mq.delete_matching(error="bank") == 1


def test_moving_to_another_worker_is_no_recovery(mq):
    fail(mq, "order")
    ask(mq, Park, one(mq, "q"))
    assert (retrying(mq), mq.get_job("order").error) == (1, "bank is down")


def test_each_wait_is_counted_once(mq):
    mq.enqueue("q", id="order")
    for number, wait in enumerate(("ended sleep", "signal"), 1):
        held = one(mq, "q")
        for _ in ("sent", "repeated"):
            WAITS[wait](mq, held)
        assert [job.waits for job in mq.list_jobs()] == [number]


def test_a_search_by_error_finds_the_start_of_a_dead_letters_reason(mq):
    mq.update_queue("q", max_delivery_count=1)
    fail(mq, "order")
    mq.send("q", "plain")
    one(mq, "q").abandon(error="bank is down")
    for text, count in {"MaxDeliveryCountExceeded": 2, "maxdelivery": 2, "delivery": 0}.items():
        assert len(mq.peek("q", error=text)) == count
        assert mq.delete_matching(error=text, dry_run=True) == count


def test_a_signal_after_a_cancel_completes_no_wait(mq, world):
    for id_ in "early", "late":
        mq.enqueue("q", id=id_)
        WAITS["signal"](mq, one(mq, "q"))
    mq.signal_job("early", "w")
    world.later(1)
    for id_ in "early", "late":
        mq.cancel_job(id_)
    mq.signal_job("late", "w")
    assert [mq.list_steps(id_)[0].state for id_ in ("early", "late")] == ["completed", "abandoned"]
