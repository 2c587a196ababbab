"""A bulk retry selects by the time of the latest failure."""

from __future__ import annotations

import pytest

import mqlite
from contract.looks import HOUR, one, states
from contract.ways import World
from mqlite.engine.activity import bulk_actions
from mqlite.queue import MQ
from mqlite.requests.resumable import Gather


@pytest.fixture(autouse=True)
def _(mq: MQ) -> None:
    mq.create_queue("q")


@pytest.mark.parametrize("form", ["durations", "times"])
def test_only_the_failures_of_the_period_are_retried(world: World, mq: MQ, form: str) -> None:
    jobs = mq.enqueue_batch(mqlite.job("q") for _ in range(4))
    for waits_for_retry in False, False, True, False:
        message = one(mq, "q")
        message.abandon("9d") if waits_for_retry else message.reject()
        world.later(HOUR)
    period = {"since": "3h", "until": "2h"}
    if form == "times":
        period = {"since": world.at(-3 * HOUR), "until": world.at(-2 * HOUR)}
    assert mq.retry_matching(**period, dry_run=True) == mq.retry_matching(**period) == 2
    assert states(mq, *jobs) == ["failed", "queued", "queued", "failed"]


def test_the_latest_failure_counts_also_for_a_plain_message(world: World, mq: MQ) -> None:
    mq.send("q")
    for delay in "2h", "9d":
        one(mq, "q").abandon(delay)
        world.later(2 * HOUR)
    assert mq.retry_matching(queue="q", since="5h", until="3h") == 0
    assert mq.retry_matching(queue="q", since="3h") == 1


def test_the_period_selects_among_the_children_of_a_waiting_parent(world: World, mq: MQ) -> None:
    mq.enqueue("q", subject="parent")
    parent = one(mq, "q")
    lease = {"queue": "q", "seq_number": parent.seq_number, "lock_token": parent.lock_token}
    mq.do(Gather(**lease, name="all", jobs=[mqlite.job("q", id=id_) for id_ in "abc"]))
    for _ in "ab":
        one(mq, "q").reject()
        world.later(HOUR)
    assert mq.retry_matching(task="parent", since="90m") == 1
    assert [mq.get_job(id_).state for id_ in "ab"] == ["failed", "queued"]


@pytest.mark.without("processes", "it changes the size of a page in this process")
def test_the_period_does_not_move_during_a_long_retry(world: World, mq: MQ, monkeypatch) -> None:
    monkeypatch.setattr(bulk_actions, "PAGE_SIZE", 1)
    for _ in range(3):
        mq.enqueue("q")
        one(mq, "q").reject()
    assert mq.retry_matching(since="1m", progress=lambda _: world.clock.advance(HOUR)) == 3


@pytest.mark.parametrize(
    ("method", "period", "cause"),
    [
        ("delete_matching", {"since": "1h"}, "options of retry"),
        ("cancel_matching", {"until": "1h"}, "options of retry"),
        ("retry_matching", {"until": "1h"}, "since must be given"),
        ("retry_matching", {"since": "1h", "until": "2h"}, "earlier than since"),
        ("retry_matching", {"since": ""}, "since"),
    ],
)
def test_a_period_that_cannot_apply_is_refused(mq: MQ, method, period, cause) -> None:
    job = mq.enqueue("q")
    one(mq, "q").reject()
    with pytest.raises(mqlite.InvalidArgument, match=cause):
        getattr(mq, method)(queue="q", **period)
    assert states(mq, job) == ["failed"]
