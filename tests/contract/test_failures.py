"""The failure history of a message, and redriving, purging or canceling chosen messages."""

from __future__ import annotations

import pytest

import mqlite
from contract.looks import NOBODY, SECOND, bodies, counts, dead_letter, one, peeked, seqs
from contract.ways import World
from mqlite.queue import MQ


@pytest.fixture
def queue(mq: MQ) -> str:
    mq.create_queue("q", max_delivery_count=3)
    mq.send("q", b"a")
    return "q"


def errors(mq: MQ, queue: str, seq: int = 1) -> list[str]:
    return [failure.error for failure in mq.failures(queue, seq)]


def test_failures_are_listed_newest_first(world: World, queue: str) -> None:
    mq = world.mq
    one(mq, queue).abandon(error="no stock")
    world.clock.advance(SECOND)
    one(mq, queue).abandon()
    latest, first = mq.failures(queue, 1)
    assert (first.error, first.failure_count, first.delivery_count) == ("no stock", 1, 1)
    assert (latest.error, latest.failure_count, latest.delivery_count) == ("", 2, 2)
    assert latest.failed_at_ms - first.failed_at_ms == SECOND
    assert latest.id > first.id


def test_a_dead_letter_is_described_by_its_last_failure(mq: MQ, queue: str) -> None:
    for error in ("first", "second", "last"):
        one(mq, queue).abandon(error=error)
    [dead] = mq.peek(queue)
    assert (dead.state, dead.dead_letter_reason) == ("dead_lettered", "MaxDeliveryCountExceeded")
    assert dead.dead_letter_description == "last"
    assert errors(mq, queue) == ["last", "second", "first"]


def test_a_lease_that_ends_is_a_failure(world: World, queue: str) -> None:
    for _ in range(3):
        one(world.mq, queue)
        world.later(31 * SECOND)
    [dead] = world.mq.peek(queue)
    assert dead.dead_letter_description == "delivery lease expired"
    assert errors(world.mq, queue) == ["delivery lease expired"] * 3


def test_a_snooze_or_release_records_no_failure(mq: MQ, queue: str) -> None:
    one(mq, queue).abandon(snooze=True, error="not yet")
    one(mq, queue).release()
    assert mq.failures(queue, 1) == []


def test_a_long_error_is_cut_between_characters(mq: MQ, queue: str) -> None:
    one(mq, queue).abandon(error="ä" * 20_000)
    [kept] = errors(mq, queue)
    assert kept.startswith("ää")
    assert kept.endswith("ä…[truncated]")
    assert 16_380 < len(kept.encode()) <= 16_384


def test_an_error_may_have_any_character(mq: MQ, queue: str) -> None:
    """A handler that fails because of what it was sent often quotes it."""
    one(mq, queue).abandon(error="no \0 here")
    assert errors(mq, queue) == ["no \ufffd here"]


def test_the_latest_hundred_are_kept(mq: MQ) -> None:
    mq.create_queue("q", max_delivery_count=1000)
    mq.send("q", b"a")
    for number in range(102):
        one(mq, "q").abandon(error=str(number))
    assert errors(mq, "q") == [str(number) for number in range(101, 1, -1)]


def test_a_retried_abandon_records_one_failure(mq: MQ, queue: str) -> None:
    message = one(mq, queue)
    message.abandon(error="x")
    message.abandon(error="x")
    assert errors(mq, queue) == ["x"]
    with pytest.raises(mqlite.LockLost):
        message.abandon(error="y")
    with pytest.raises(mqlite.LockLost):
        mq.abandon(queue, 1, NOBODY, error="x")


def test_the_history_lasts_as_long_as_the_message(world: World, queue: str) -> None:
    mq = world.mq
    mq.create_queue(queue, retain_completed="1m")
    one(mq, queue).abandon(error="x")
    one(mq, queue).complete()
    assert errors(mq, queue) == ["x"]
    world.later(61 * SECOND)
    with pytest.raises(mqlite.NotFound, match="no message 1"):
        mq.failures(queue, 1)
    assert world.rows("SELECT * FROM mqlite_failures") == []


def test_failures_of_a_message_in_another_queue_are_not_found(mq: MQ, queue: str) -> None:
    mq.create_queue("other")
    for name in ("other", "nowhere"):
        with pytest.raises(mqlite.NotFound, match=name):
            mq.failures(name, 1)


@pytest.mark.parametrize("wrong", [1, None, "\ud800"])
def test_an_error_is_text(mq: MQ, queue: str, wrong: object) -> None:
    with pytest.raises(mqlite.InvalidArgument, match="error"):
        one(mq, queue).abandon(error=wrong)  # type: ignore[arg-type]


# What an operator does about it.


def test_chosen_dead_letters_come_back(mq: MQ) -> None:
    mq.create_queue("q")
    first, second, third = dead_letter(mq, "q", b"1", b"2", b"3")
    sent = mq.send("q", b"alive")
    assert mq.redrive("q", [third, first, first, sent, 999]).count == 2
    assert [peeked(mq, "q", seq).state for seq in (first, second, third)] == [
        "active",
        "dead_lettered",
        "active",
    ]


def test_an_empty_selection_redrives_and_purges_nothing(mq: MQ, queue: str) -> None:
    dead_letter(mq, queue, b"1")
    before = counts(mq, queue)
    assert mq.redrive(queue, []).count == mq.purge(queue, []).count == 0
    assert counts(mq, queue) == before


def test_chosen_dead_letters_move_to_another_queue_or_are_deleted(mq: MQ) -> None:
    mq.create_queue("q")
    mq.create_queue("repair")
    numbers = dead_letter(mq, "q", *(str(number) for number in range(10)))
    assert mq.redrive("q", numbers[5:], target="repair", max_messages=2).count == 2
    assert bodies(mq.peek("repair")) == [b"5", b"6"]
    assert mq.purge("q", numbers[:5]).count == 5
    assert seqs(mq.peek("q")) == numbers[7:]


def test_a_selection_larger_than_one_transaction_is_redriven(mq: MQ) -> None:
    mq.create_queue("q", max_delivery_count=1)
    numbers = mq.send_batch("q", [b"x"] * 1100)
    while received := mq.receive("q", max_messages=256):
        for message in received[:1]:
            message.reject()
        mq.complete_batch("q", received[1:])
    dead = seqs(mq.peek("q"))
    assert mq.redrive("q", numbers).count == len(dead) == 5


@pytest.mark.parametrize("state", ["active", "scheduled", "deferred", "locked"])
def test_a_message_is_canceled_in_whatever_state(world: World, mq: MQ, state: str) -> None:
    mq.create_queue("q", ordering_mode="strict_fifo")
    seq = mq.send("q", b"a", at=world.at(SECOND) if state == "scheduled" else None)
    mq.send("q", b"next")
    message = one(mq, "q") if state in ("deferred", "locked") else None
    if message and state == "deferred":
        message.defer()
    assert peeked(mq, "q", seq).state == state
    mq.cancel("q", seq, force=True, reason="recalled")
    if message:
        with pytest.raises(mqlite.LockLost):
            message.complete()
    assert one(mq, "q").body == b"next"


def test_a_finished_message_cannot_be_canceled(mq: MQ) -> None:
    mq.create_queue("q", retain_completed="1h")
    [dead] = dead_letter(mq, "q", b"a")
    done = mq.send("q", b"b")
    one(mq, "q").complete()
    for seq, state in ((dead, "dead_lettered"), (done, "completed")):
        with pytest.raises(mqlite.Finished, match=state):
            mq.cancel("q", seq, force=True)
    canceled = mq.send("q", b"c")
    for _ in range(2):
        mq.cancel("q", canceled, force=True)
    with pytest.raises(mqlite.NotFound, match="999"):
        mq.cancel("q", 999, force=True)
    with pytest.raises(mqlite.InvalidArgument, match="force"):
        mq.cancel("q", canceled, reason="recalled")


def test_a_rejection_may_quote_a_body_with_nul(mq: MQ, queue: str) -> None:
    one(mq, queue).reject("bad\0", "no order: \0")
    [letter] = mq.peek(queue)
    assert letter.dead_letter_reason == "bad\ufffd"
    assert letter.dead_letter_description == "no order: \ufffd"
