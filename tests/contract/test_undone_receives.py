"""A receive is undone if its caller is gone before the result arrives."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import CancelledError
from typing import Any

import pytest

from contract.looks import MINUTE, bodies, counts, one
from contract.ways import World
from mqlite.engine.effects import CountMessageEvent
from mqlite.engine.messages import deferred_receives, receive as engine, undo_claims
from mqlite.errors import Canceled
from support import insight
from support.patience import eventually

pytestmark = pytest.mark.parametrize("way", ["async", "http_async"])
MODES = pytest.mark.parametrize("mode", ["peek_lock", "receive_and_delete"])


def leave(world: World, call: Callable[[Any], Awaitable[object]]) -> None:
    """Cancel a call of the async handle in the moment when its claim is committed."""
    mq: Any = world.mq

    async def calling() -> None:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None

        def cancel(events: Sequence[CountMessageEvent]) -> None:
            if any(each.event == "delivered" for each in events):
                loop.call_soon_threadsafe(task.cancel)

        stop = insight.watch_events(world.core.store, cancel)
        try:
            await call(mq.inner)
        finally:
            stop()

    with pytest.raises(CancelledError):
        mq.loop.run(calling())


@MODES
@pytest.mark.parametrize("wait", [0, 20])
@pytest.mark.parametrize("attempt_id", ["", "mine"])
def test_an_undone_receive_restores_its_messages_unchanged(
    world: World, mode: str, wait: int, attempt_id: str
) -> None:
    mq = world.mq
    mq.create_queue("q", max_delivery_count=1)
    sent = [mq.send("q", b"a" * size, priority=-size // 1000, ttl="1h") for size in (1, 5000)]
    before = mq.peek("q")
    how = {"max_messages": 2, "wait": wait, "mode": mode, "attempt_id": attempt_id}
    for _ in range(2):  # and no delivery is counted: the first one would have been the last
        leave(world, lambda mq: mq.receive("q", **how))
        eventually(lambda: counts(mq, "q") == {"active": 2})
        assert mq.peek("q") == before
    again = mq.receive("q", **how)  # type: ignore[arg-type]
    assert [message.seq_number for message in again] == sent
    assert {message.delivery_count for message in again} == {1}


@MODES
def test_a_waiting_receiver_gets_the_message_of_an_undone_receive(world: World, mode: str) -> None:
    mq = world.mq
    mq.create_queue("q")
    mq.send("q", b"a")
    leave(world, lambda mq: mq.receive("q", mode=mode))
    assert one(mq, "q", wait="20s").delivery_count == 1


@MODES
def test_an_undone_receive_keeps_the_group_order(world: World, mode: str) -> None:
    mq = world.mq
    mq.create_queue("q", ordering_mode="group_fifo")
    for body in (b"1", b"2"):
        mq.send("q", body, group_id="g")
    leave(world, lambda mq: mq.receive("q", mode=mode))
    eventually(lambda: counts(mq, "q") == {"active": 2})
    assert bodies(mq.receive("q", max_messages=2, mode="receive_and_delete")) == [b"1", b"2"]


def test_an_undone_receive_deferred_defers_its_messages_again(world: World) -> None:
    mq = world.mq
    mq.create_queue("q")
    mq.send("q", b"a")
    held = one(mq, "q")
    held.defer()
    world.core.claimer.undo_claim(
        world.core.store.run(deferred_receives.receive_deferred("q", [held.seq_number]))
    )
    eventually(lambda: counts(mq, "q") == {"deferred": 1})
    assert mq.receive_deferred("q", [held.seq_number])[0].delivery_count == 2


def take(world: World, **how: Any) -> engine.ClaimedMessages:
    """What receive-and-delete claims for somebody who will not hear of it."""
    return world.core.store.run(engine.claim("q", 10, mode="receive_and_delete", **how))


def undo(world: World, claimed: engine.ClaimedMessages) -> int:
    undoing = undo_claims.make_undo_operation(claimed)
    assert undoing is not None
    return world.core.store.run(undoing)


def test_an_undone_receive_and_delete_restores_the_fifo_order(world: World) -> None:
    """Its follower may have been claimed meanwhile, as when a dead letter is redriven."""
    mq = world.mq
    mq.create_queue("q", ordering_mode="strict_fifo")
    mq.send("q", b"1")
    taken = take(world)
    mq.send("q", b"2")
    follower = one(mq, "q")
    world.core.claimer.undo_claim(taken)
    eventually(lambda: mq.stats("q").total == 2)
    assert mq.receive("q") == []
    follower.abandon()
    assert one(mq, "q").body == b"1"
    assert mq.receive("q") == []


def test_a_message_can_expire_before_its_receive_is_undone(world: World) -> None:
    mq = world.mq
    mq.create_queue("q")
    mq.send("q", b"a", ttl="1m")
    taken = take(world)
    world.clock.advance(MINUTE)
    assert undo(world, taken) == 1
    world.maintain()
    assert counts(mq, "q") == {"dead_lettered": 1}


def test_an_undo_restores_nothing_to_a_deleted_queue(world: World) -> None:
    mq = world.mq
    mq.create_queue("q")
    mq.send("q", b"a")
    taken = take(world)
    mq.delete_queue("q")
    mq.create_queue("q")
    assert undo(world, taken) == 0
    assert mq.stats("q").total == 0


def test_a_receive_is_not_undone_once_a_retry_has_replayed_it(world: World) -> None:
    mq = world.mq
    mq.create_queue("q")
    mq.send("q", b"a")
    first = take(world, attempt_id="x")
    assert one(mq, "q", attempt_id="x", mode="receive_and_delete").body == b"a"
    assert undo(world, first) == 0
    assert mq.stats("q").total == 0


@MODES
def test_canceling_a_replay_does_not_undo_the_original_receive(world: World, mode: str) -> None:
    """Somebody else's repeat, that is: the client's own ones were not heard of."""
    mq = world.mq
    mq.create_queue("q")
    mq.send("q", b"a")
    one(mq, "q", attempt_id="x", mode=mode)
    again = world.core.store.run(engine.claim("q", 1, mode=mode, attempt_id="x"))  # type: ignore[arg-type]
    assert again.replayed
    assert undo_claims.make_undo_operation(again) is None
    assert world.core.store.run(undo_claims.cancel_receive("q", "x", repeated=False)) == 0
    assert mq.stats("q").active == 0
    assert world.core.store.run(undo_claims.cancel_receive("q", "x", repeated=True)) == 1
    assert mq.stats("q").active == 1


def test_duplicates_are_detected_before_a_receive_and_delete_is_undone(world: World) -> None:
    mq = world.mq
    mq.create_queue("q", dedup_window="1h")
    sent = mq.send("q", b"a", message_id="m")
    taken = take(world)
    assert mq.send("q", b"a", message_id="m") == sent
    assert undo(world, taken) == 1
    assert mq.stats("q").total == 1


def test_a_claim_without_response_budget_claims_nothing(world: World) -> None:
    def full(size: int) -> None:
        assert size == 3
        raise Canceled

    mq = world.mq
    mq.create_queue("q")
    mq.send_batch("q", [b"a", b"bc"])
    caller = engine.ClaimCaller(reserve_memory=full)
    for mode in ("peek_lock", "receive_and_delete"):
        with pytest.raises(Canceled):
            world.core.store.run(engine.claim("q", 2, mode=mode, caller=caller))  # type: ignore[arg-type]
    assert counts(mq, "q") == {"active": 2}
