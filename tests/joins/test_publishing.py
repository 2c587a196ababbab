"""Publishing, failing and canceling in the caller's transaction."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import mqlite
from mqlite.api.operations import TransactionOperations
from support.patience import eventually

from .helpers import Undo, waiting_receiver
from .modes import Caller, Mode


@contextmanager
def joined(mq: mqlite.Embedded, caller: Caller) -> Iterator[TransactionOperations]:
    with caller.transaction():
        caller.order(1)
        yield caller.join(mq)


@pytest.fixture
def topic(mq: mqlite.Embedded) -> str:
    for name in ("a", "b"):
        mq.subscribe("t", name)
    mq.create_queue("a", kind="subscription", max_delivery_count=1)
    return "t"


def test_a_publish_takes_effect_with_the_commit(
    mq: mqlite.Embedded, caller: Caller, topic: str
) -> None:
    with suppress(Undo), joined(mq, caller) as tx:
        tx.publish(topic, b"never", idempotency_key="k")
        raise Undo
    receiver = waiting_receiver(mq, "b")
    with joined(mq, caller) as tx:
        published = tx.publish(topic, b"x", idempotency_key="k")
        assert tx.publish(topic, b"x", idempotency_key="k").duplicate
        with pytest.raises(mqlite.DedupConflict):
            tx.publish(topic, b"y", idempotency_key="k")
    assert not published.duplicate
    [message] = receiver.result()
    assert (message.body, message.message_id) == (b"x", published.message_id)


def test_settlements_and_cancellations_are_undone_with_the_rest(
    mq: mqlite.Embedded, caller: Caller, mode: Mode, topic: str, counted: Counter[str]
) -> None:
    published = mq.publish(topic, b"x")
    [message] = mq.receive("a")
    for undone in (True, False):
        with suppress(Undo), joined(mq, caller) as tx:
            tx.abandon("a", *message.lease, error="no stock")
            tx.cancel_message(topic, published.message_id)
            if undone:
                raise Undo
        assert mq.stats("b").total == undone
    eventually(lambda: mode.server or counted["canceled"] == 1)
    [dead] = mq.peek("a")
    assert (dead.state, dead.dead_letter_description) == ("dead_lettered", "no stock")


def test_a_transaction_of_a_task_publishes_too(path: Path) -> None:
    async def main() -> None:
        async with await mqlite.open_async(path) as mq:
            await mq.subscribe("t", "s")
            with suppress(Undo):
                async with mq.transaction() as tx:
                    await tx.publish("t", b"never")
                    raise Undo
            async with mq.transaction() as tx:
                await tx.publish_batch("t", [b"1", b"2"])
            received = await mq.receive("s", max_messages=9)
            assert [message.body for message in received] == [b"1", b"2"]

    asyncio.run(main())


def test_an_outbox_publishes_with_ids(mq, caller, topic):
    mq.subscribe(topic, "filtered", expr='subject == "wanted"')
    with suppress(Undo), caller.transaction():
        caller.outbox().publish(topic, b"never", wait=False)
        raise Undo
    receiver = waiting_receiver(mq, "filtered")
    with caller.transaction():
        outbox = caller.outbox()
        published = [outbox.publish(topic, b"1", idempotency_key="k", subject="wanted")]
        published += outbox.publish_batch(topic, [b"2", mqlite.publication(b"3", group_id="g")])
        assert outbox.publish(topic, b"1", idempotency_key="k", subject="wanted").duplicate
        with pytest.raises(mqlite.NotFound):
            outbox.publish("missing", b"x")
    ids = [each.message_id for each in published]
    assert len(set(ids)) == 3
    assert [message.message_id for message in receiver.result()] == ids[:1]
    assert [message.message_id for message in mq.peek("b")] == ids


def test_a_failing_filter_makes_a_dead_letter_with_the_commit(
    mq: mqlite.Embedded, caller: Caller
) -> None:
    mq.subscribe("t", "s", expr="body_json.total > 100")
    with suppress(Undo), joined(mq, caller) as tx:
        tx.publish("t", json={"total": "never"})
        raise Undo
    receiver = waiting_receiver(mq, "s")
    with caller.transaction():
        caller.order(1)
        caller.outbox().publish("t", json={"total": "500"}, group_id="g")
        caller.outbox().publish("t", json={"total": 501}, group_id="g")
    assert [each.json() for each in receiver.result()] == [{"total": 501}]
    [letter] = mq.peek("s", state="dead_lettered")
    assert (letter.json(), letter.dead_letter_reason) == ({"total": "500"}, "FilterError")
