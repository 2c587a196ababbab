"""Publishing: a message with an identity, published once under its key, delivered to every
subscription."""

from __future__ import annotations

import itertools
import logging
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import pytest

import mqlite
from contract.looks import DAY, SECOND, bodies, counts, one
from contract.ways import World, together
from mqlite import publication
from mqlite.embedded import publish_buffer
from mqlite.queue import MQ
from support import postgres
from support.patience import eventually, start


@pytest.fixture
def mq(world: World) -> MQ:
    """With a topic of two subscriptions."""
    for name in ("a", "b"):
        world.mq.subscribe("t", name)
    return world.mq


def states(mq: MQ, message_id: str) -> list[str]:
    return [each.state for each in mq.get_message("t", message_id).deliveries]


def test_every_delivery_has_the_id_of_its_message(mq: MQ) -> None:
    published = mq.publish("t", b"x", subject="s", priority=3)
    assert UUID(published.message_id).version == 7
    assert published.duplicate is False
    for name in ("a", "b"):
        message = one(mq, name)
        assert (message.message_id, message.subject) == (published.message_id, "s")


def test_messages_without_a_key_are_different_ones(mq: MQ) -> None:
    message = publication(b"x")
    ids = {each.message_id for each in mq.publish_batch("t", [message, message, b"x"])}
    ids.add(mq.publish_batch("t", [message])[0].message_id)
    assert len(ids) == 4
    assert counts(mq, "a") == {"active": 4}


def test_under_its_key_a_message_is_published_once(world: World, mq: MQ) -> None:
    first = mq.publish("t", b"x", idempotency_key="k")
    world.clock.advance(SECOND)
    again = mq.publish("t", b"x", idempotency_key="k")
    assert UUID(first.message_id).version == 5
    assert (again.message_id, again.scheduled_at_ms) == (first.message_id, first.scheduled_at_ms)
    assert (first.duplicate, again.duplicate) == (False, True)
    assert counts(mq, "a") == {"active": 1}


@pytest.mark.parametrize(
    "other", [{"body": b"y"}, {"priority": 1}, {"properties": {"k": "v"}}, {"at": "1s"}]
)
def test_another_message_under_the_same_key_is_a_conflict(mq: MQ, other: dict[str, Any]) -> None:
    first = mq.publish("t", b"x", idempotency_key="k")
    with pytest.raises(mqlite.DedupConflict, match="idempotency key"):
        mq.publish("t", **({"body": b"x"} | other), idempotency_key="k")
    assert counts(mq, "a") == {"active": 1}
    assert mq.get_message("t", first.message_id).conflicts == 0


def test_one_conflict_fails_a_batch(mq: MQ) -> None:
    mq.publish("t", b"x", idempotency_key="k")
    with pytest.raises(mqlite.DedupConflict):
        mq.publish_batch("t", [b"new", publication(b"y", idempotency_key="k")])
    assert counts(mq, "a") == {"active": 1}


def test_a_repeated_key_within_a_batch_is_a_duplicate(mq: MQ) -> None:
    same = publication(b"x", idempotency_key="k")
    first, second = mq.publish_batch("t", [same, same])
    assert first.message_id == second.message_id
    assert (first.duplicate, second.duplicate) == (False, True)
    assert counts(mq, "a") == {"active": 1}
    with pytest.raises(mqlite.InvalidArgument, match="idempotency_key"):
        mq.publish_batch(
            "t", [publication(b"1", idempotency_key="n"), publication(b"2", idempotency_key="n")]
        )


def test_a_later_subscription_gets_no_copy_of_a_duplicate(mq: MQ) -> None:
    mq.publish("t", b"x", idempotency_key="k")
    mq.subscribe("t", "late")
    assert mq.publish("t", b"x", idempotency_key="k").duplicate
    assert counts(mq, "late") == {}


def test_a_key_holds_for_as_long_as_a_delivery_is_kept(world: World, mq: MQ) -> None:
    for name in ("a", "b"):
        mq.create_queue(name, kind="subscription", retain_completed="1m")
    mq.publish("t", b"x", idempotency_key="k")
    for name in ("a", "b"):
        one(mq, name).complete()
    assert mq.publish("t", b"x", idempotency_key="k").duplicate
    world.later(61 * SECOND)
    assert not mq.publish("t", b"x", idempotency_key="k").duplicate
    assert counts(mq, "a") == {"active": 1}


@pytest.mark.parametrize("batch", [False, True])
def test_a_key_holds_for_a_day_where_nothing_else_is_kept(
    world: World, mq: MQ, batch: bool
) -> None:
    published = mq.publish("t", b"x", idempotency_key="k")
    mq.publish("t", b"without a key")
    for name in ("a", "b"):
        for message in mq.receive(name, max_messages=2):
            if batch:
                assert mq.complete_batch(name, [message])[0].ok
            else:
                message.complete()
    world.later(DAY - 1)
    assert mq.publish("t", b"x", idempotency_key="k").duplicate
    assert states(mq, published.message_id) == ["completed", "completed"]
    assert counts(mq, "a") == {}
    world.later(61 * SECOND)
    assert not mq.publish("t", b"x", idempotency_key="k").duplicate


@pytest.mark.parametrize(("end", "state"), [("taken", "completed"), ("expired", "canceled")])
def test_a_key_holds_however_its_deliveries_end(world: World, mq: MQ, end: str, state: str) -> None:
    for name in ("a", "b"):
        mq.create_queue(name, kind="subscription", default_ttl="1m", dead_letter_on_expire=False)
    published = mq.publish("t", b"x", idempotency_key="k")
    if end == "taken":
        assert [len(mq.receive(name, mode="receive_and_delete")) for name in "ab"] == [1, 1]
    world.later(61 * SECOND)
    assert mq.publish("t", b"x", idempotency_key="k").duplicate
    assert states(mq, published.message_id) == [state, state]
    world.later(DAY)
    assert not mq.publish("t", b"x", idempotency_key="k").duplicate


def test_a_key_belongs_to_its_topic(mq: MQ) -> None:
    mq.subscribe("u", "c")
    ids = {mq.publish(topic, b"x", idempotency_key="k").message_id for topic in ("t", "u")}
    assert len(ids) == 2


@pytest.mark.parametrize("absolute", [False, True])
def test_a_delayed_message_is_visible_at_its_time(world: World, mq: MQ, absolute: bool) -> None:
    published = mq.publish("t", b"x", at=world.at(5 * SECOND) if absolute else "5s")
    assert published.scheduled_at_ms == world.clock.now() + 5 * SECOND
    assert mq.receive("a") == []
    assert states(mq, published.message_id) == ["scheduled", "scheduled"]
    world.later(5 * SECOND)
    assert bodies(mq.receive("a") + mq.receive("b")) == [b"x", b"x"]


def test_a_time_that_has_passed_is_now(world: World, mq: MQ) -> None:
    published = mq.publish("t", b"x", at=world.at(-SECOND))
    assert published.scheduled_at_ms == world.clock.now() - SECOND
    assert one(mq, "a").body == b"x"


def test_a_higher_priority_is_delivered_first(mq: MQ) -> None:
    mq.publish_batch("t", [b"low", publication(b"high", priority=5)])
    assert bodies(mq.receive("a", max_messages=2)) == [b"high", b"low"]


def test_filters_are_honoured(mq: MQ) -> None:
    mq.subscribe("t", "a", expr='subject == "wanted"')
    mq.publish("t", b"1")
    published = mq.publish("t", b"2", subject="wanted")
    assert bodies(mq.receive("a", max_messages=2)) == [b"2"]
    assert counts(mq, "b") == {"active": 2}
    assert states(mq, published.message_id) == ["locked", "active"]


def test_publishing_to_a_topic_without_subscriptions_is_refused(mq: MQ) -> None:
    mq.create_topic("empty")
    mq.create_queue("q")
    for wait in (True, False):
        with pytest.raises(mqlite.NoSubscription, match=r"empty.*or use send"):
            mq.publish("empty", b"x", wait=wait)
        for name, said in (("nowhere", "nowhere"), ("q", "'q' .* is a queue: use send")):
            with pytest.raises(mqlite.NotFound, match=said):
                mq.publish(name, b"x", wait=wait)


def test_get_message_reports_the_state_in_each_subscription(world: World, mq: MQ) -> None:
    mq.create_queue("b", kind="subscription", retain_completed="1h")
    published = mq.publish("t", b"x", idempotency_key="k", subject="s")
    one(mq, "a").abandon()
    world.clock.advance(SECOND)
    one(mq, "b").complete()
    status = mq.get_message("t", published.message_id)
    assert (status.message.body, status.message.subject) == (b"x", "s")
    assert (status.idempotency_key, status.published_at_ms) == ("k", published.scheduled_at_ms)
    a, b = status.deliveries
    assert (a.subscription, a.state, a.failure_count) == ("a", "active", 1)
    assert (b.subscription, b.state, b.finished_at_ms) == ("b", "completed", world.clock.now())


def test_a_message_completed_in_every_subscription_is_not_found(mq: MQ) -> None:
    published = mq.publish("t", b"x")
    for name in ("a", "b"):
        one(mq, name).complete()
    for ask in (mq.get_message, mq.cancel_message):
        with pytest.raises(mqlite.NotFound):
            ask("t", published.message_id)


@pytest.mark.parametrize("retain", [0, "1h"])
def test_a_message_can_be_canceled_while_it_is_locked(mq: MQ, retain: Any) -> None:
    mq.create_queue("a", kind="subscription", retain_completed=retain)
    mq.subscribe("t", "c")
    published = mq.publish("t", b"x")
    working = one(mq, "a")
    one(mq, "c").reject()
    a, b, c = mq.cancel_message("t", published.message_id, reason="recalled")
    assert [a.state, b.state, c.state] == ["canceled", "canceled", "dead_lettered"]
    assert (a.reason, c.reason) == ("recalled", "")
    with pytest.raises(mqlite.LockLost):
        working.complete()
    assert (counts(mq, "a"), counts(mq, "b")) == ({}, {})
    assert states(mq, published.message_id) == ["canceled"] * bool(retain) + ["dead_lettered"]


def test_publish_has_the_size_limits_of_send(mq: MQ) -> None:
    assert mq.publish_batch("t", []) == []
    with pytest.raises(mqlite.MessageTooLarge, match="limit is 100000"):
        mq.publish_batch("t", [b""] * 100_001, wait=False)
    with pytest.raises(mqlite.MessageTooLarge):
        mq.publish("t", b"x" * (1024 * 1024 + 1))


@pytest.mark.parametrize(
    ("wrong", "named"),
    [
        ({"message_id": "mine"}, "message_id"),
        ({"idempotency_key": 1}, "idempotency_key"),
        ({"idempotency_key": "\ud800"}, "idempotency_key"),
        ({"priority": 1001}, "priority"),
        ({"wait": 1}, "wait"),
        ({"colour": "red"}, "colour"),
        ({"at": "yesterday"}, "at"),
    ],
)
def test_a_bad_argument_is_named(mq: MQ, wrong: dict[str, Any], named: str) -> None:
    with pytest.raises(mqlite.InvalidArgument, match=named):
        mq.publish("t", b"x", **wrong)
    assert counts(mq, "a") == {}


def test_a_message_made_by_hand_is_checked_too(mq: MQ) -> None:
    for wrong in (
        mqlite.Publication(message_id="mine"),
        mqlite.Publication(idempotency_key="\ud800"),
        mqlite.Publication(priority=1001),
        mqlite.Publication(delay_ms=1, scheduled_at_ms=1),
        mqlite.Publication(delay_ms=-1),
    ):
        with pytest.raises(mqlite.InvalidArgument):
            mq.publish_batch("t", [b"x", wrong])
    assert counts(mq, "a") == {}


# Without waiting for the transaction.


@contextmanager
def busy(world: World) -> Iterator[None]:
    """Somebody else writes."""
    if world.way == "postgres":  # An open transaction alone blocks no other writer there.
        with postgres.messages_locked(world.database):
            yield
        return
    held = world.core.store.begin()
    try:
        yield
    finally:
        held.rollback()
        held.release_resources()


def publish_soon(mq: MQ, *messages: Any) -> list[mqlite.Published]:
    """From a thread that has nothing to do with who is `busy`."""
    return start(mq.publish_batch, "t", messages, wait=False).result()


def test_publish_without_wait_does_not_block_and_close_writes_the_buffer(
    world: World, mq: MQ
) -> None:
    mq.publish("t", b"first")
    with busy(world):
        told = publish_soon(mq, b"x", b"y")
        assert [each.duplicate for each in told] == [None, None]
    mq = world.reopen()
    assert bodies(mq.receive("a", max_messages=9)) == [b"first", b"x", b"y"]
    assert mq.get_message("t", told[1].message_id).message.body == b"y"


@pytest.mark.without("libsql", "Turso has one connection: nobody reads beside a transaction")
def test_closing_writes_all_that_is_left_however_long_it_takes(
    world: World, mq: MQ, monkeypatch: pytest.MonkeyPatch
) -> None:
    seconds = itertools.count()
    monkeypatch.setattr(publish_buffer, "monotonic", lambda: next(seconds))
    monkeypatch.setattr(publish_buffer, "_MAX_BATCH_MESSAGES", 1)
    with busy(world):
        for _ in range(30):
            publish_soon(mq, b"x")
    start(world.core.publish_buffer.flush_and_close).result()
    assert counts(mq, "a") == {"active": 30}


def test_closing_ends_where_nothing_can_be_written(
    world: World, mq: MQ, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise mqlite.Unavailable("the database is busy", reason="overloaded")

    seconds = itertools.count()
    monkeypatch.setattr(publish_buffer, "monotonic", lambda: next(seconds))
    monkeypatch.setattr(publish_buffer, "time", SimpleNamespace(sleep=lambda _: None))
    monkeypatch.setattr(publish_buffer, "_MAX_BATCH_MESSAGES", 1)
    mq.publish("t", b"the topic is known now")
    monkeypatch.setattr(world.core.store, "run", refuse)
    for _ in range(3):
        publish_soon(mq, b"x")
    start(world.core.publish_buffer.flush_and_close).result()
    assert "3 published messages could not be written" in caplog.text
    with pytest.raises(mqlite.Unavailable, match="3 published messages could not be written"):
        world.handle.opened.close()


def test_deleting_a_topic_drops_its_buffered_messages(
    mq: MQ, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Also where another one has its name by then."""
    pause = threading.Event()
    monkeypatch.setattr(publish_buffer, "time", SimpleNamespace(sleep=lambda _: pause.wait()))
    mq.publish("t", b"x", wait=False)
    eventually(lambda: counts(mq, "a"))
    mq.publish("t", b"old", idempotency_key="k", wait=False)
    mq.delete_topic("t", discard_messages=True)
    mq.subscribe("t", "a")
    pause.set()
    eventually(lambda: "topic 't' does not exist" in caplog.text)
    assert not mq.publish("t", b"new", idempotency_key="k").duplicate
    assert bodies(mq.receive("a", max_messages=9)) == [b"new"]


def test_publish_without_wait_is_refused_while_closing(world: World, mq: MQ) -> None:
    mq.publish("t", b"known")
    world.core.publish_buffer.flush_and_close()
    with pytest.raises(mqlite.Unavailable) as refused:
        mq.publish("t", b"too late", wait=False)
    assert refused.value.reason == "closing"
    assert counts(mq, "a") == {"active": 1}


def test_the_publish_buffer_is_bounded(make_world: Callable[..., World]) -> None:
    world = make_world(max_pending_messages=3)
    mq = world.mq
    mq.subscribe("t", "a")
    mq.publish("t", b"known")
    with busy(world):
        publish_soon(mq, b"1", b"2")
        with pytest.raises(mqlite.Unavailable, match="2 messages are already waiting") as refused:
            publish_soon(mq, b"3", b"4")
        assert (refused.value.reason, refused.value.retry_after) == ("overloaded", 1)
        publish_soon(mq, b"5")
    # The messages are visible before the buffer has learned of their commit.
    eventually(lambda: not world.core.publish_buffer.pending_messages)
    assert counts(mq, "a") == {"active": 4}
    publish_soon(mq, b"6", b"7")
    eventually(lambda: counts(mq, "a") == {"active": 6})


def test_a_conflict_in_a_buffered_publish_is_counted_and_logged(
    mq: MQ, caplog: pytest.LogCaptureFixture
) -> None:
    first = mq.publish("t", b"x", idempotency_key="k")
    with caplog.at_level(logging.WARNING, "mqlite.publishing"):
        told = mq.publish("t", b"y", idempotency_key="k", wait=False)
        eventually(lambda: mq.get_message("t", first.message_id).conflicts == 1)
        eventually(lambda: caplog.records)
    assert told.message_id == first.message_id
    assert first.message_id in caplog.text
    assert counts(mq, "a") == {"active": 1}


def test_a_refused_buffered_message_does_not_fail_the_others(world: World, mq: MQ) -> None:
    mq.create_queue("a", kind="subscription", ordering_mode="group_fifo")
    mq.publish("t", b"0", group_id="g")
    with pytest.raises(mqlite.GroupRequired):
        publish_soon(mq, b"no group")
    with busy(world):
        publish_soon(mq, publication(b"1", group_id="g"))
        publish_soon(mq, publication(b"2", group_id="g"))
    eventually(lambda: counts(mq, "b") == {"active": 3})
    assert [each.body for each in mq.peek("a")] == [b"0", b"1", b"2"]


def test_forwarding_a_message_under_its_id_does_not_break_deduplication(mq: MQ) -> None:
    """Wherever the queue stands that it is passed on to."""
    mq.create_queue("before")
    mq.subscribe("u", "late")
    mq.create_queue("after")
    published = mq.publish("u", b"x", idempotency_key="k")
    for name in ("before", "after"):
        mq.send(name, b"x" * 3000, message_id=published.message_id)
    assert mq.publish("u", b"x", idempotency_key="k").duplicate


def test_cancel_message_returns_the_deliveries_even_if_none_is_retained(mq: MQ) -> None:
    published = mq.publish("t", b"x", at=SECOND)
    answered = mq.cancel_message("t", published.message_id, reason="why")
    assert [(each.subscription, each.state, each.reason) for each in answered] == [
        ("a", "canceled", "why"),
        ("b", "canceled", "why"),
    ]
    with pytest.raises(mqlite.NotFound):
        mq.get_message("t", published.message_id)


@pytest.mark.costly
def test_buffered_messages_are_written_unchanged_at_exit_without_close(
    tmp_path: Path,
) -> None:
    program = """if True:
        import mqlite
        mq = mqlite.open("mq.db")
        mq.subscribe("t", "s")
        reused = {}
        for reused["n"] in map(str, range(500)):
            mq.publish("t", properties=reused, wait=False)
    """
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
    with mqlite.open(tmp_path / "mq.db") as mq:
        found = mq.peek("s", max_messages=1000)
    assert [int(each.properties["n"]) for each in found] == [*range(500)]


@pytest.mark.parametrize("ordering_mode", ["group_fifo", "strict_fifo"])
def test_a_delay_in_a_batch_keeps_each_group_in_order(world, ordering_mode):
    mq = world.mq
    mq.subscribe("orders", "ordered")
    mq.update_queue("ordered", ordering_mode=ordering_mode)
    delays = {"b1": None, "a1": "1h", "a2": None, "b2": "1h", "a3": "1h", "b3": None}
    mq.publish_batch("orders", [publication(k, group_id=k[0], delay=v) for k, v in delays.items()])
    world.later(DAY)
    seen = [mq.receive("ordered", mode="receive_and_delete")[0].body.decode() for _ in delays]
    assert sorted(seen, key=lambda name: name[0]) == sorted(delays)
    assert ordering_mode == "group_fifo" or seen == [*delays]


def test_one_of_many_concurrent_publishes_fails_alone(mq):
    def publish(number):
        key = "taken" if number % 8 in (0, 1) else f"k{number}"
        try:
            body = "first" if number % 8 == 0 else str(number)
            return mq.publish(
                "shared", body, idempotency_key=key, group_id="" if number % 8 == 2 else "g"
            ).duplicate
        except mqlite.MqliteError as error:
            return type(error)

    mq.subscribe("shared", "ordered")
    mq.update_queue("ordered", ordering_mode="group_fifo")
    assert publish(0) is False
    assert (
        together(32, publish)
        == [True, mqlite.DedupConflict, mqlite.GroupRequired, *[False] * 5] * 4
    )
    assert mq.stats("ordered").total == 21
