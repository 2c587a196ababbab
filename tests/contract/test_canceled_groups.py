"""A canceled job holds its FIFO group while its worker still runs it."""

from __future__ import annotations

import pytest

import mqlite
from contract.looks import SECOND, bodies, one, peeked
from contract.ways import World
from mqlite.queue import MQ
from mqlite.requests.receiving import Receive


@pytest.fixture(autouse=True)
def _(mq: MQ) -> None:
    mq.create_queue("q", lock_duration="30s")


def start(mq: MQ, group: str = "a", **fields):
    """Returns a job, and the lease with which a worker runs it."""
    job = mq.enqueue("q", group_id=group, **fields)
    [message] = mq.do(Receive(queue="q", worker=True)).messages
    return job, (message.seq_number, message.lock_token)


@pytest.mark.parametrize("how", ["cancel", "bulk cancel", "bulk delete"])
def test_the_next_job_waits_until_the_worker_has_stopped(mq: MQ, how: str) -> None:
    job, lease = start(mq)
    second = mq.enqueue("q", "next", group_id="a")
    if how == "cancel":
        mq.cancel_job(job)
    else:
        (mq.cancel_matching if how == "bulk cancel" else mq.delete_matching)(job=job)
    mq.release_batch("q", [(job.seq_number, "another token")])
    assert mq.receive("q") == []
    hold = peeked(mq, "q", second.seq_number).hold
    assert (hold.reason, hold.seq_number) == ("behind", job.seq_number)
    mq.release_batch("q", [lease])
    assert one(mq, "q").text == "next"


def test_the_hold_ends_with_the_lease_that_the_worker_last_renewed(world: World, mq: MQ) -> None:
    job, lease = start(mq)
    mq.cancel_job(job)
    mq.enqueue("q", "next", group_id="a")
    world.later(20 * SECOND)
    mq.renew_batch("q", [lease])
    world.later(20 * SECOND)
    assert mq.receive("q") == []
    world.later(10 * SECOND)
    assert one(mq, "q").text == "next"
    assert world.rows("SELECT count(held_fifo_group) FROM mqlite_canceled_runs") == [(0,)]


def test_it_holds_no_other_group_queue_or_slot_and_no_plain_message(mq: MQ) -> None:
    group, two = "a" * 5000, mqlite.limit("customer", concurrency=2)
    mq.create_queue("other")
    mq.cancel_job(start(mq, group, limit=two)[0])
    mq.send("q", "plain", group_id=group)
    one(mq, "q").complete()
    mq.enqueue("q", "held", group_id=group, limit=two)
    mq.enqueue("q", "similar", group_id=f"{group}b", limit=two)
    mq.enqueue("other", group_id=group)
    assert bodies(mq.receive("q", max_messages=9)) == [b"similar"]
    one(mq, "other")


@pytest.mark.parametrize("is_received", [False, True])
def test_a_job_that_no_worker_runs_holds_nothing(mq: MQ, is_received: bool) -> None:
    job = mq.enqueue("q", group_id="a")
    mq.enqueue("q", "next", group_id="a")
    if is_received:
        one(mq, "q")
    mq.cancel_job(job)
    assert one(mq, "q").text == "next"


@pytest.mark.parametrize("modes", [("standard", "strict_fifo"), ("strict_fifo", "standard")])
def test_the_hold_outlasts_a_change_of_the_ordering(mq: MQ, modes: tuple[str, str]) -> None:
    mq.update_queue("q", ordering_mode=modes[0])
    job, lease = start(mq)
    mq.cancel_job(job)
    mq.update_queue("q", ordering_mode=modes[1])
    mq.rerun_job(job)
    assert mq.receive("q") == []
    mq.release_batch("q", [lease])
    one(mq, "q")
