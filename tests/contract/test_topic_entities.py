"""Topics as entities: they are there without subscriptions, can be paused, and deleted with all
that they hold."""

from __future__ import annotations

import pytest

import mqlite
from contract.looks import bodies, counts, one
from contract.ways import World
from mqlite.queue import MQ
from support.patience import start


def names(mq: MQ) -> list[str]:
    return [topic.name for topic in mq.list_topics()]


def test_a_topic_stays_without_subscriptions(world: World, mq: MQ) -> None:
    mq.create_topic("b")
    mq.create_topic("a")
    a, b = mq.list_topics()
    assert (a.name, a.created_at_ms, a.paused) == ("a", world.clock.now(), False)
    assert a.id != b.id
    mq.subscribe("a", "s")
    mq.unsubscribe("a", "s")
    assert names(mq) == ["a", "b"]


def test_a_topic_that_a_subscription_made_goes_with_its_last_one(mq: MQ) -> None:
    for name in ("s", "s2"):
        mq.subscribe("t", name)
    mq.unsubscribe("t", "s")
    assert names(mq) == ["t"]
    mq.unsubscribe("t", "s2")
    assert names(mq) == []


def test_create_topic_makes_an_implicit_topic_permanent(mq: MQ) -> None:
    mq.subscribe("t", "s")
    [before] = mq.list_topics()
    mq.create_topic("t")
    assert mq.list_topics() == [before]
    mq.unsubscribe("t", "s")
    assert names(mq) == ["t"]


def test_names_are_shared_with_queues(mq: MQ) -> None:
    mq.create_queue("q")
    with pytest.raises(mqlite.NameConflict):
        mq.create_topic("q")
    mq.create_topic("t")
    with pytest.raises(mqlite.NameConflict):
        mq.create_queue("t")


def test_a_paused_topic_delivers_nothing_and_still_takes_messages(mq: MQ) -> None:
    mq.subscribe("t", "a")
    mq.subscribe("t", "b")
    mq.publish("t", b"1")
    locked = one(mq, "a")
    mq.pause_topic("t")
    mq.publish("t", b"2")
    assert mq.list_topics()[0].paused
    assert mq.receive("a") + mq.receive("b") == []
    locked.complete()
    mq.resume_topic("t")
    assert bodies(mq.receive("a", max_messages=9)) == [b"2"]
    assert bodies(mq.receive("b", max_messages=9)) == [b"1", b"2"]


def test_a_subscription_may_be_paused_by_itself(mq: MQ) -> None:
    mq.subscribe("t", "a")
    mq.publish("t", b"1")
    mq.pause_topic("t")
    mq.pause_queue("a")
    mq.resume_topic("t")
    assert mq.receive("a") == []
    mq.pause_topic("t")
    mq.resume_queue("a")
    assert mq.receive("a") == []
    mq.resume_topic("t")
    assert one(mq, "a").body == b"1"


def test_resuming_a_topic_wakes_its_receivers(world: World) -> None:
    mq = world.mq
    mq.subscribe("t", "a")
    mq.pause_topic("t")
    mq.publish("t", b"1")
    waiting = start(world.connect().receive, "a", wait="20s")
    world.until_waiting("a")
    mq.resume_topic("t")
    assert bodies(waiting.result()) == [b"1"]


def test_a_topic_is_deleted_with_all_its_messages_and_its_names_are_free(world: World) -> None:
    mq = world.mq
    mq.create_topic("t")
    mq.subscribe("t", "a")
    [before] = mq.list_topics()
    old = mq.publish("t", b"old", idempotency_key="k")
    locked = one(mq, "a")
    mq.delete_topic("t", discard_messages=True)
    assert (mq.list_topics(), mq.list_queues()) == ([], [])
    with pytest.raises(mqlite.LockLost):
        locked.complete()
    mq.subscribe("t", "a")
    assert mq.list_topics()[0].id != before.id
    assert counts(mq, "a") == {}
    new = mq.publish("t", b"new", idempotency_key="k")
    assert new.message_id != old.message_id
    assert one(mq, "a").body == b"new"
    world.maintain()
    assert world.rows("SELECT count(*) FROM mqlite_messages") == [(1,)]


def test_a_topic_that_is_not_there_is_not_found(mq: MQ) -> None:
    mq.create_queue("q")
    for ask in (mq.delete_topic, mq.pause_topic, mq.resume_topic):
        for name in ("nowhere", "q"):
            with pytest.raises(mqlite.NotFound):
                ask(name)


@pytest.mark.parametrize("state", ["active", "scheduled", "locked", "deferred", "dead_lettered"])
def test_a_topic_that_holds_a_message_is_not_deleted(world: World, state: str) -> None:
    mq = world.mq
    mq.subscribe("t", "a", expr="false")
    mq.subscribe("t", "b")
    mq.publish("t", b"x", delay="1h" if state == "scheduled" else None)
    if state not in ("active", "scheduled"):
        message = one(mq, "b")
        if state != "locked":
            (message.defer if state == "deferred" else message.reject)()
    with pytest.raises(mqlite.QueueNotEmpty, match=f"'b' still holds messages: 1 {state}"):
        mq.delete_topic("t")
    assert {each.queue: each.total for each in mq.list_stats()} == {"a": 0, "b": 1}


def test_a_drained_topic_is_deleted_with_its_history(world: World) -> None:
    mq = world.mq
    mq.create_topic("t", retain="1d")
    mq.subscribe("t", "a")
    mq.publish("t", b"x", idempotency_key="k")
    one(mq, "a").complete()
    mq.delete_topic("t")
    assert (mq.list_topics(), mq.list_queues()) == ([], [])
