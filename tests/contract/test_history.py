"""Statistics of all queues, now and minute by minute."""

from __future__ import annotations

import pytest

import mqlite
from contract.looks import MINUTE, SECOND, one
from contract.ways import World
from mqlite.embedded import stats_history


def test_list_stats_reports_all_queues(world: World) -> None:
    mq = world.mq
    mq.create_queue("b")
    mq.subscribe("t", "a")
    mq.send_batch("b", [b""] * 4)
    one(mq, "b").abandon()
    one(mq, "b").abandon("1m")
    one(mq, "b").reject()
    one(mq, "b")
    mq.pause_queue("b")
    mq.pause_topic("t")
    world.clock.advance(SECOND)
    subscription, queue = mq.list_stats()
    assert (subscription.queue, subscription.kind, subscription.topic) == ("a", "subscription", "t")
    assert (subscription.paused, subscription.topic_paused, subscription.total) == (False, True, 0)
    assert (queue.queue, queue.kind, queue.topic) == ("b", "queue", "")
    assert (queue.paused, queue.topic_paused) == (True, False)
    assert (queue.active, queue.locked, queue.scheduled, queue.dead_lettered) == (1, 1, 1, 1)
    assert (queue.retrying, queue.total, queue.oldest_message_age_ms) == (1, 4, SECOND)
    assert queue.next_lease_end_ms == world.clock.now() + 29 * SECOND
    assert subscription.next_lease_end_ms == 0
    stats = mq.stats("b")
    assert all(getattr(queue, name) == getattr(stats, name) for name in stats.__struct_fields__)


def test_history_has_a_sample_for_each_minute(world: World) -> None:
    mq = world.mq
    mq.create_queue("q")
    mq.create_queue("idle")
    mq.send_batch("q", [b""] * 3)
    mq.history()
    one(mq, "q").complete()
    one(mq, "q").abandon("1h")
    world.clock.advance(MINUTE)
    found = mq.history()
    assert found.interval_ms == MINUTE
    assert found.at_ms == [world.clock.now() - MINUTE, world.clock.now()]
    assert (found.enqueued, found.delivered) == ([3, 0], [0, 2])
    assert (found.completed, found.failed, found.dead_lettered) == ([0, 1], [0, 1], [0, 0])
    assert (found.active, found.scheduled, found.locked) == ([3, 1], [0, 1], [0, 0])
    assert found.oldest_message_age_ms == [0, MINUTE]
    assert all(ms is not None and ms > 0 for ms in found.write_ms)
    alone = mq.history("q")
    assert (alone.at_ms, alone.completed, alone.active) == (found.at_ms, [0, 1], [3, 1])
    assert mq.history("idle").at_ms == mq.history("nowhere").at_ms == []
    assert mq.history(since_ms=found.at_ms[0]).at_ms == found.at_ms[1:]


def test_history_is_bounded_in_samples_and_queues(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stats_history, "_SAMPLES_PER_QUEUE", 2)
    monkeypatch.setattr(stats_history, "_MAX_TRACKED_QUEUES", 1)
    mq = world.mq
    for name in ("a", "b"):
        mq.create_queue(name)
        mq.send(name, b"")
    for _ in range(3):
        mq.history()
        world.clock.advance(MINUTE)
    assert [len(mq.history(name).at_ms) for name in ("", "a", "b")] == [4, 2, 0]
    one(mq, "a").complete()
    mq.delete_queue("a")
    world.clock.advance(MINUTE)
    assert [len(mq.history(name).at_ms) for name in ("", "a", "b")] == [5, 0, 1]


def test_samples_stay_in_order_when_the_clock_is_set_back() -> None:
    class Wrong(mqlite.ManualClock):
        ahead = 0

        def now(self) -> int:
            return super().now() + self.ahead

    clock = Wrong()
    began = clock.now()
    with mqlite.open(":memory:", clock=clock) as mq:
        for minutes in (0, 60, 61, 1):
            clock.ahead = minutes * MINUTE
            found = mq.history()
    assert (found.at_ms, found.active) == ([began, began + MINUTE], [0, 0])
