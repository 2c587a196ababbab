"""What the console reads before it changes a setting, and the values that an update refuses."""

from datetime import UTC, datetime

import pytest

import mqlite
from contract.looks import DAY, HOUR, one
from mqlite.requests.deadletters import Purge
from mqlite.requests.queues import CreateQueue, UpdateQueue
from mqlite.requests.settings import ConfigFields


@pytest.mark.parametrize(
    ("settings", "count"),
    [
        ({"dlq_max_count": 1}, 2),
        ({"dlq_max_count": 4}, 0),
        ({"dlq_max_count": 1, "block_on_dead_letter": False}, 3),
        ({"dlq_max_bytes": 20}, 1),
        ({"dlq_max_age_ms": DAY}, 1),
        ({"dlq_max_age_ms": DAY, "dlq_max_count": 1}, 2),
    ],
)
def test_a_dry_run_counts_the_dead_letters_that_new_limits_delete(mq, world, settings, count):
    mq.create_queue("q", block_on_dead_letter=True)
    for group, pause_ms in ("blocked", 0), ("", 2 * DAY), ("", 0), ("", HOUR):
        mq.send("q", "0123456789", group_id=group)
        one(mq, "q").reject("outage")
        world.later(pause_ms)
    config = ConfigFields(**settings)
    assert mq.do(Purge(queue="q", config=config, dry_run=True)).count == count
    with pytest.raises(mqlite.InvalidArgument, match="needs dry_run"):
        mq.do(Purge(queue="q", config=config))
    assert mq.stats("q").dead_lettered == 4
    mq.do(UpdateQueue(name="q", config=config))
    world.later(HOUR)
    assert mq.stats("q").dead_lettered == 4 - count


def test_a_dry_run_counts_old_messages_that_have_only_just_failed(mq, world):
    mq.create_queue("q")
    mq.send("q", "old")
    world.later(8 * DAY)
    mq.send("q", "young")
    for _ in range(2):
        one(mq, "q").reject("outage")
    config = ConfigFields(dlq_max_age_ms=7 * DAY)
    assert mq.do(Purge(queue="q", config=config, dry_run=True)).count == 1
    mq.do(UpdateQueue(name="q", config=config))
    world.later(DAY + HOUR)
    assert [each.text for each in mq.peek("q")] == ["young"]


@pytest.mark.parametrize("name", ["max_delivery_count", "lock_duration_ms"])
def test_only_create_queue_takes_zero_for_the_default(mq, name):
    mq.do(CreateQueue(name="q", config=ConfigFields(**{name: 0})))
    assert getattr(mq.list_queues()[0].config, name) == getattr(mqlite.QueueConfig(), name)
    mq.do(UpdateQueue(name="q", config=ConfigFields(**{name: 1})))
    for value in 0, -1:
        with pytest.raises(mqlite.InvalidArgument, match=f"{name} must be at least 1"):
            mq.do(UpdateQueue(name="q", config=ConfigFields(**{name: value})))
    assert getattr(mq.list_queues()[0].config, name) == 1


def test_the_next_runs_follow_clock_change(mq, world):
    world.clock.set(int(datetime(2027, 3, 27, 12, tzinfo=UTC).timestamp()) * 1000)
    given = {"cron": "30 2 * * *", "timezone": "Europe/Berlin", "limit": 1}
    assert mq.next_runs(**given) == [datetime(2027, 3, 28, 1, tzinfo=UTC)]
    assert mq.next_runs(**given, clock_change="literal")[0].day == 29
    with pytest.raises(mqlite.InvalidArgument, match="clock_change"):
        mq.next_runs(**given, clock_change="twice")


def test_a_limit_that_only_paused_jobs_use_is_listed(mq):
    mq.create_queue("q")
    mq.pause_task("paused")
    mq.pause_property("tenant", "x")
    mq.enqueue("q", subject="paused")
    mq.enqueue("q", subject="paused", limit=mqlite.limit("a", concurrency=2))
    mq.enqueue("q", properties={"tenant": "x"}, limit=mqlite.limit("b", concurrency=3))
    assert [(each.key, each.concurrency) for each in mq.list_limits()] == [("a", 2), ("b", 3)]
