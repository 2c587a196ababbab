"""With `block_on_dead_letter`, a dead letter keeps its FIFO group waiting."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

import mqlite
from contract.elsewhere import ROLES
from contract.looks import DAY, HOUR, MINUTE, counts, info, one, peeked, seqs
from contract.ways import World
from mqlite.queue import MQ
from mqlite.requests.activity import HasWork
from mqlite.types.messages import Hold
from mqlite.types.queues import BlockedGroup


def create(mq: MQ, **settings: Any) -> None:
    mq.create_queue("q", block_on_dead_letter=True, **settings)


def blocked(mq: MQ, group: str = "g", waiting: int = 1) -> list[int]:
    """Sends a message that is rejected, and others that wait for it. Returns their numbers."""
    sent = [mq.send("q", "event", group_id=group) for _ in range(1 + waiting)]
    one(mq, "q").reject()
    return sent


def ready(mq: MQ, queue: str = "q") -> list[int]:
    return seqs(mq.receive(queue, max_messages=100))


FAILURES: dict[str, Callable[[World, mqlite.Message], object]] = {
    "reject": lambda world, message: message.reject(),
    "abandon": lambda world, message: message.abandon(),
    "lease expiry": lambda world, message: world.later(MINUTE),
}


@pytest.mark.parametrize("failure", FAILURES)
def test_a_group_waits_until_its_dead_letter_is_redriven(world: World, failure: str) -> None:
    mq = world.mq
    create(mq, max_delivery_count=1)
    first, second = (mq.send("q", "event", group_id="g") for _ in range(2))
    FAILURES[failure](world, one(mq, "q"))
    other = mq.send("q", "event", group_id="other")
    assert ready(mq) == [other]
    mq.redrive("q")
    [message] = mq.receive("q", max_messages=10)
    assert message.seq_number == first
    message.complete()
    assert ready(mq) == [second]


def test_a_group_that_was_empty_waits_too(mq: MQ) -> None:
    create(mq)
    blocked(mq, waiting=0)
    later = mq.send("q", "event", group_id="g")
    mq.send_batch("q", [mqlite.OutMessage(body=b"event", group_id="g")] * 2)
    mq.enqueue("q", "job", group_id="g")
    assert ready(mq) == []
    assert mq.receive("q", mode="receive_and_delete") == []
    mq.purge("q")
    assert ready(mq) == [later]


def test_a_message_without_a_group_blocks_only_a_strict_queue(mq: MQ) -> None:
    create(mq)
    _, second = blocked(mq, group="")
    message = one(mq, "q")
    assert message.seq_number == second
    create(mq, ordering_mode="strict_fifo")
    message.reject()
    mq.send("q", "event", group_id="any")
    assert ready(mq) == []
    assert mq.list_stats()[0].first_blocked == (BlockedGroup("", second, 1),)


def test_an_expired_message_blocks_only_those_behind_it(world: World) -> None:
    mq = world.mq
    create(mq)
    first = mq.send("q", "event", group_id="g")
    expired = mq.send("q", "event", group_id="g", ttl="1s")
    mq.send("q", "event", group_id="g")
    world.later(MINUTE)
    message = one(mq, "q")
    assert message.seq_number == first
    message.complete()
    assert ready(mq) == []
    mq.redrive("q")
    assert ready(mq) == [expired]


RELEASES: dict[str, Callable[[MQ, mqlite.Job], object]] = {
    "purge": lambda mq, job: mq.purge("q"),
    "purge by number": lambda mq, job: mq.purge("q", seq_numbers=[job.seq_number]),
    "redrive elsewhere": lambda mq, job: mq.redrive("q", target="elsewhere"),
    "bulk delete": lambda mq, job: mq.delete_matching(queue="q", state="dead_lettered"),
    "delete job": lambda mq, job: mq.delete_matching(state="failed", jobs_only=True),
    "setting off": lambda mq, job: mq.create_queue("q", block_on_dead_letter=False),
}


@pytest.mark.parametrize("release", RELEASES)
def test_removing_a_failed_job_releases_its_group(world: World, release: str) -> None:
    mq = world.mq
    create(mq)
    mq.create_queue("elsewhere")
    failed, waiting = (mq.enqueue("q", "job", group_id="g") for _ in range(2))
    one(mq, "q").reject()
    assert ready(mq) == []
    with world.wakes("q") as woken:
        world.keep_roles(*ROLES)
        RELEASES[release](mq, failed)
    assert sum(woken) == 1
    assert ready(mq) == [waiting.seq_number]


@pytest.mark.parametrize("in_bulk", [False, True])
def test_a_retried_job_goes_first(mq: MQ, in_bulk: bool) -> None:
    create(mq)
    failed, _ = (mq.enqueue("q", "job", group_id="g") for _ in range(2))
    one(mq, "q").reject()
    if in_bulk:
        assert mq.retry_matching(queue="q", group_id="g") == 1
    else:
        mq.retry_job(failed.id)
    assert ready(mq) == [failed.seq_number]


def test_a_deferred_message_cannot_be_taken_past_a_dead_letter(mq: MQ) -> None:
    mq.create_queue("q")
    _, second = blocked(mq)
    one(mq, "q").defer()
    create(mq)
    mq.redrive("q")
    one(mq, "q").reject()
    assert mq.receive_deferred("q", [second]) == []
    mq.purge("q")
    assert seqs(mq.receive_deferred("q", [second])) == [second]


def test_earlier_dead_letters_block_nothing(mq: MQ) -> None:
    mq.create_queue("q")
    _, second = blocked(mq)
    create(mq)
    assert ready(mq) == [second]


def test_a_change_of_ordering_keeps_the_block(mq: MQ) -> None:
    create(mq)
    blocked(mq)
    other = mq.send("q", "event", group_id="other")
    mq.create_queue("q", ordering_mode="strict_fifo")
    assert ready(mq) == []
    mq.create_queue("q", ordering_mode="group_fifo")
    assert ready(mq) == [other]


@pytest.mark.parametrize("limit", ["dlq_max_age", "dlq_max_count", "dlq_max_bytes"])
def test_no_retention_deletes_a_blocking_dead_letter(
    make_world: Callable[..., World], limit: str
) -> None:
    world = make_world(**{limit: 1})
    mq = world.mq
    create(mq)
    job = mq.enqueue("q", "job", group_id="jobs", retain="1s")
    one(mq, "q").reject()
    blocked(mq, group="", waiting=0)
    first, _ = blocked(mq)
    world.later(100 * DAY)
    assert seqs(mq.peek("q", state="dead_lettered")) == [job.seq_number, first]
    assert mq.get_job(job.id).state == "failed"
    assert ready(mq) == []


def test_discarding_expired_messages_is_refused_in_either_order(mq: MQ) -> None:
    mq.create_queue("q", dead_letter_on_expire=False)
    with pytest.raises(mqlite.InvalidArgument, match="needs dead_letter_on_expire"):
        create(mq, dead_letter_on_expire=False)
    create(mq, dead_letter_on_expire=True)
    with pytest.raises(mqlite.InvalidArgument, match="needs dead_letter_on_expire"):
        mq.create_queue("q", dead_letter_on_expire=False)
    assert info(mq, "q").config == mqlite.QueueConfig(
        block_on_dead_letter=True, max_counts="failures"
    )


def test_a_deleted_queue_leaves_no_setting_behind(world: World) -> None:
    create(world.mq)
    blocked(world.mq)
    world.mq.delete_queue("q", discard_messages=True)
    world.mq.create_queue("q")
    assert not info(world.mq, "q").config.block_on_dead_letter


def test_peek_and_status_show_what_waits(world: World) -> None:
    mq = world.mq
    create(mq)
    first, second, _ = blocked(mq, group="customer '7'\n", waiting=2)
    world.later(HOUR)
    assert peeked(mq, "q", first).hold == Hold("dead_lettered", blocked_by=first, waiting=2)
    assert peeked(mq, "q", second).hold == Hold("behind", seq_number=first, blocked_by=first)
    assert len(mq.peek("q", group_id="customer '7'\n")) == 3
    [stats] = mq.list_stats()
    assert (stats.blocked_groups, stats.blocked_messages) == (1, 2)
    assert stats.first_blocked == (BlockedGroup("customer '7'\n", first, 2),)
    assert (
        f"""group "customer '7'\\n" of queue 'q' is blocked by dead letter {first}, and 2 messages"""
        " wait; redrive or purge it"
    ) in mq.status().warnings


def test_only_the_first_ten_groups_are_named(mq: MQ) -> None:
    create(mq)
    dead = [blocked(mq, group=str(number))[0] for number in range(12)]
    assert [group.seq_number for group in mq.list_stats()[0].first_blocked] == dead[:10]
    warnings = [warning for warning in mq.status().warnings if "blocked" in warning]
    assert len(warnings) == 11
    assert warnings[-1].startswith("12 groups of queue 'q' are blocked, with 12 waiting messages")


def test_waiting_messages_are_no_work_and_no_old_backlog(world: World) -> None:
    mq = world.mq
    create(mq)
    for _ in range(2):
        mq.enqueue("q", json={}, subject="task", group_id="g")
    one(mq, "q").reject()
    world.later(HOUR)
    assert counts(mq, "q") == {"active": 1, "dead_lettered": 1}
    assert not mq.do(HasWork(queues=["q"]))
    [stats] = mq.list_stats()
    assert (stats.oldest_message_age_ms, stats.unattended) == (0, False)
    mq.send("q", "event", group_id="other", priority=1)
    world.later(MINUTE)
    assert mq.stats("q").oldest_message_age_ms == MINUTE
    mq.purge("q")
    world.later(MINUTE)
    [stats] = mq.list_stats()
    assert (stats.oldest_message_age_ms, stats.unattended) == (HOUR + 2 * MINUTE, True)
