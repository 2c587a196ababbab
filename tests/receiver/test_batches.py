"""Handlers that take several messages at once."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

import mqlite
from contract.ways import World
from mqlite import Abandon, Counts, InvalidArgument, Reject
from mqlite.testing import drain, open_memory, work
from receiver.driving import Driven, Gate, call
from support import insight
from support.patience import eventually


class Order(msgspec.Struct):
    id: int


def test_a_handler_gets_what_is_there_and_it_is_settled_by_one_call(world: World) -> None:
    async def handle(messages: list[Any]) -> None:
        seen.append([message.text for message in messages])

    seen: list[list[str]] = []
    world.mq.create_queue("q")
    world.mq.send_batch("q", [str(number) for number in range(250)])
    driven = Driven(world, handle, batch=100)
    eventually(lambda: driven.counts.completed == 250)
    driven.stop()
    assert [len(batch) for batch in seen] == [100, 100, 50]
    assert [text for batch in seen for text in batch] == [str(number) for number in range(250)]
    assert world.mq.stats("q").total == 0


def test_a_batch_waits_to_be_full_but_no_longer_than_it_may(world: World) -> None:
    async def handle(messages: list[Any]) -> None:
        seen.append([message.text for message in messages])

    def holds_only(text: str) -> bool:
        return [claim.message.text for claim in insight.held(driven.receiver)] == [text]

    seen: list[list[str]] = []
    world.mq.create_queue("q")
    driven = Driven(world, handle, batch=3, batch_wait="10s")
    for text in "abc":
        world.until_waiting("q")
        world.mq.send("q", text)
    eventually(lambda: seen == [["a", "b", "c"]])
    world.until_waiting("q")
    world.mq.send("q", "d")
    eventually(lambda: holds_only("d"))
    world.until_waiting("q")
    world.clock.advance(9_999)
    assert len(seen) == 1
    world.clock.advance(1)
    eventually(lambda: seen[1:] == [["d"]])
    world.until_waiting("q")
    world.mq.send("q", "e")
    eventually(lambda: holds_only("e"))
    driven.stop()
    [message] = world.mq.peek("q")
    assert (message.text, message.state, message.delivery_count) == ("e", "active", 0)


def test_each_message_of_a_batch_has_its_own_outcome(world: World) -> None:
    async def handle(messages: list[Any]) -> list[Any]:
        await call(messages[4].reject, "Settled")
        return [None, Abandon(error="not now"), Reject("Broken"), ValueError("odd"), None, None]

    world.mq.create_queue("q", max_delivery_count=1)
    world.mq.send_batch("q", ["done", "abandoned", "rejected", "failed", "settled", "done"])
    driven = Driven(world, handle, batch=10)
    eventually(lambda: world.mq.stats("q").total == world.mq.stats("q").dead_lettered == 4)
    driven.stop()
    assert driven.counts == Counts(completed=2, abandoned=2, rejected=2)
    assert driven.errors == [ValueError]
    dead = {message.text: message.dead_letter_reason for message in world.mq.peek("q")}
    assert (dead["rejected"], dead["settled"]) == ("Broken", "Settled")


def test_a_raising_handler_fails_the_whole_batch_and_is_reported_once(world: World) -> None:
    async def handle(messages: list[Any]) -> None:
        raise ValueError("no connection")

    world.mq.create_queue("q", max_delivery_count=1)
    world.mq.send_batch("q", ["a", "b", "c"])
    driven = Driven(world, handle, batch=10)
    eventually(lambda: world.mq.stats("q").dead_lettered == 3)
    driven.stop()
    assert driven.errors == [ValueError]
    for message in world.mq.peek("q"):
        [failure] = world.mq.failures("q", message.seq_number)
        assert failure.error == "ValueError: no connection"


def test_the_leases_of_a_batch_are_renewed_and_it_times_out_as_a_whole(world: World) -> None:
    async def handle(messages: list[Any]) -> None:
        held.extend(messages)
        await gate.passed()

    held: list[Any] = []
    gate = Gate()
    world.mq.create_queue("q", lock_duration="30s", max_delivery_count=1)
    world.mq.send_batch("q", ["a", "b"])
    driven = Driven(world, handle, batch=2, timeout="40s")
    gate.until_waiting()
    world.later(20_000)
    until = world.clock.now() + 30_000
    eventually(lambda: [m.locked_until_ms for m in world.mq.peek("q")] == [until] * 2)
    world.later(20_000)
    eventually(lambda: world.mq.stats("q").dead_lettered == 2)
    eventually(lambda: all(message.lost for message in held))
    assert driven.errors == [TimeoutError]
    gate.open()
    driven.stop()


def test_a_typed_batch_omits_and_rejects_invalid_bodies() -> None:
    def handle(orders: list[Order], messages: list[mqlite.Delivery]) -> list[int]:
        seen.append((orders, [message.text for message in messages]))
        return [order.id for order in orders]

    seen: list[Any] = []
    with open_memory() as mq:
        mq.create_queue("q")
        mq.send_batch("q", ['{"id": "x"}', '{"id": 1}', "-", '{"id": 2}'])
        counts = drain(mq, "q", handle, type=Order, batch=10)
        assert counts == Counts(completed=2, rejected=2)
        assert seen == [([Order(1), Order(2)], ['{"id": 1}', '{"id": 2}'])]
        mq.send("q", "nothing fits")
        assert drain(mq, "q", handle, type=Order, batch=10) == Counts(rejected=1)


def test_a_list_of_another_length_is_a_mistake() -> None:
    reports: list[BaseException] = []
    with open_memory() as mq:
        mq.create_queue("q", max_delivery_count=1)
        mq.send_batch("q", ["a", "b"])
        options: Any = {"batch": 2, "on_error": lambda error, message: reports.append(error)}
        assert drain(mq, "q", lambda messages: messages[:1], **options).abandoned == 2
    assert [type(error) for error in reports] == [InvalidArgument]
    assert "a list of 1 for 2 messages" in str(reports[0])


def test_each_caller_gets_the_reply_to_its_own_message() -> None:
    async def main() -> list[Any]:
        async with await mqlite.open_async(":memory:") as mq:
            await mq.create_queue("squares")

            @mq.worker("squares", type=int, batch=10, batch_wait=0.01)
            async def square(numbers: list[int]) -> list[int]:
                return [number * number for number in numbers]

            running = asyncio.create_task(mq.run_workers())
            answers = await asyncio.gather(*(square.call(mq, number) for number in range(20)))
            mq.workers.stop()
            await running
            return answers

    assert asyncio.run(main()) == [number * number for number in range(20)]


def test_workers_of_batches_are_tested_as_they_run() -> None:
    with open_memory() as mq:
        mq.create_queue("q")

        @mq.worker("q", batch=2)
        def handle(messages: list[mqlite.Delivery]) -> None:
            sizes.append(len(messages))

        sizes: list[int] = []
        mq.send_batch("q", ["work"] * 5)
        assert work(mq)["q"].completed == 5
        assert sizes == [2, 2, 1]


@pytest.mark.parametrize("hurry", [False, True])
def test_a_batch_is_handed_back_whole(hurry: bool) -> None:
    def handle(messages: list[mqlite.Delivery]) -> None:
        receiver.abandon() if hurry else receiver.stop()
        if hurry:
            eventually(lambda: messages[0].lost)

    with open_memory() as mq:
        mq.create_queue("q")
        mq.send_batch("q", ["work"] * 5)
        receiver = mq.receiver("q", batch=3)
        assert receiver.run(handle) is not hurry
        assert [m.delivery_count for m in mq.peek("q")] == [0] * (5 if hurry else 2)


@pytest.mark.parametrize("way", ["sync", "async"])
def test_a_run_that_fails_while_a_batch_fills_waits_for_no_handler(world: World) -> None:
    """The clock stands still, so the drain's time never ends."""
    world.mq.create_queue("q")
    world.mq.send("q", "first")
    driven = Driven(world, lambda messages: asyncio.sleep(0), batch=10, batch_wait="10s")
    eventually(lambda: world.mq.stats("q").locked == 1)
    world.mq.delete_queue("q", discard_messages=True)
    with pytest.raises(mqlite.NotFound):
        driven.result()


@pytest.mark.parametrize("ordering", ["standard", "group_fifo", "strict_fifo"])
def test_a_batch_does_not_wait_for_messages_behind_its_own(world, ordering):
    async def handle(messages):
        seen.append([message.text for message in messages])

    seen = []
    is_strict = ordering == "strict_fifo"
    world.mq.create_queue("q", ordering_mode=ordering)
    texts = [f"{group}{number}" for number in range(4) for group in "abc"]
    world.mq.send_batch("q", [mqlite.message(t, group_id="" if is_strict else t[0]) for t in texts])
    # The clock stands still, so a batch that waits never starts.
    driven = Driven(world, handle, batch=100, batch_wait="10s")
    if is_strict:
        eventually(lambda: driven.counts.completed == 12)
        assert seen == [[text] for text in texts]
    else:
        # Nothing waits behind the last message of a group, so other groups can still join it.
        eventually(lambda: driven.counts.completed == 9 and world.mq.stats("q").locked == 3)
        assert seen == [texts[:3], texts[3:6], texts[6:9]]
    driven.stop()
