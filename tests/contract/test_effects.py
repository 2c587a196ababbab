"""Message events are counted once they are committed."""

from __future__ import annotations

from collections import Counter

import pytest

import mqlite
from contract.looks import MINUTE, NOBODY, SECOND, dead_letter, one
from contract.ways import World
from mqlite import OutMessage


@pytest.fixture(autouse=True)
def queues(world: World) -> None:
    for name in ("q", "other"):
        world.mq.create_queue(name)


def counted(world: World, queue: str = "q") -> Counter[str]:
    """The queue's events in the metrics, without those that have not happened."""
    events = world.mq.observe().messages
    return +Counter({each.event: each.count for each in events if each.queue == queue})


def test_completions_are_counted_once_for_each_message_removed(world: World) -> None:
    mq = world.mq
    mq.send_batch("q", [b""] * 6)
    held = mq.receive("q", max_messages=6)
    batch = [*held[:5], (999, NOBODY)]
    for _ in range(2):
        mq.complete_batch("q", batch)
    assert counted(world)["completed"] == 5
    for _ in range(2):
        held[5].complete()
    with pytest.raises(mqlite.LockLost):
        mq.complete("q", 999, NOBODY)
    assert counted(world)["completed"] == 6
    assert counted(world, "other")["completed"] == 0


def test_completions_are_counted_for_each_queue(world: World) -> None:
    for queue, number in (("q", 2), ("other", 1)):
        world.mq.send_batch(queue, [b""] * number)
        world.mq.complete_batch(queue, world.mq.receive(queue, max_messages=9))
    assert (counted(world)["completed"], counted(world, "other")["completed"]) == (2, 1)


def test_receive_and_delete_is_counted_apart(world: World) -> None:
    world.mq.send("q", b"")
    one(world.mq, "q", mode="receive_and_delete")
    assert (counted(world)["receive_deleted"], counted(world)["completed"]) == (1, 0)
    assert counted(world)["delivered"] == 1


def test_large_deferred_messages_are_counted_once_each(world: World) -> None:
    # Six megabytes are more than the engine reads with one statement.
    seqs = [world.mq.send("q", bytes(1_000_000)) for _ in range(6)]
    for _ in seqs:
        one(world.mq, "q").defer()
    assert len(world.mq.receive_deferred("q", seqs)) == 6
    assert (counted(world)["delivered"], counted(world)["redelivered"]) == (12, 6)


def test_every_event_in_the_life_of_a_message_is_counted(world: World) -> None:
    mq = world.mq
    mq.send("q", b"a")
    one(mq, "q").abandon()
    one(mq, "q").release()
    one(mq, "q").abandon(snooze=True)
    one(mq, "q").defer()
    [held] = mq.receive_deferred("q", [1])
    held.reject()
    mq.redrive("q")
    one(mq, "q")
    world.later(30 * SECOND)
    expected = {
        "enqueued": 1,
        "delivered": 6,
        "redelivered": 4,
        "abandoned": 1,
        "released": 1,
        "snoozed": 1,
        "deferred": 1,
        "rejected": 1,
        "dead_lettered": 1,
        "redriven": 1,
        "lock_expired": 1,
    }
    assert counted(world) == expected


def test_duplicates_and_conflicts_are_counted_even_when_no_error_is_raised(world: World) -> None:
    mq = world.mq
    mq.create_queue("q", dedup_window="1m")
    mq.send("q", b"a", message_id="1")
    mq.send("q", b"a", message_id="1")
    mq.send_batch("q", [OutMessage(body=b"b", message_id="1"), OutMessage(body=b"c")])
    assert (counted(world)["deduplicated"], counted(world)["dedup_conflict"]) == (1, 1)
    assert counted(world)["enqueued"] == 2


def test_a_refused_send_is_not_counted(world: World) -> None:
    mq = world.mq
    mq.create_queue("q", ordering_mode="group_fifo")
    with pytest.raises(mqlite.GroupRequired):
        mq.send_batch("q", [OutMessage(group_id="g"), b""])
    assert not counted(world)


def test_leaving_by_maintenance_and_by_hand_is_counted(world: World) -> None:
    mq = world.mq
    mq.create_queue("q", dead_letter_on_expire=False)
    mq.send("q", b"", ttl="1s")
    mq.cancel("q", mq.send("q", b"", at=world.at(MINUTE)))
    dead_letter(mq, "other", b"a", b"b")
    mq.purge("other", max_messages=1)
    mq.create_queue("other", dlq_max_bytes=1, dlq_max_age="1s")
    world.later(MINUTE)
    assert (counted(world)["ttl_discarded"], counted(world)["canceled"]) == (1, 1)
    assert (counted(world, "other")["purged"], counted(world, "other")["retention_deleted"]) == (
        1,
        1,
    )
