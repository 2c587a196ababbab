"""Concurrency and rate limits per key, and fairness between keys."""

from __future__ import annotations

import pytest

import mqlite
from contract.looks import HOUR, MINUTE, SECOND, bodies, info, one, peeked, states
from contract.ways import World
from mqlite.queue import MQ
from mqlite.requests.receiving import Receive

ONE = mqlite.limit("customer", concurrency=1)


@pytest.fixture(autouse=True)
def _(mq: MQ) -> None:
    mq.create_queue("q")


def test_a_limit_holds_over_queues_and_whatever_ends_an_attempt_frees_it(mq: MQ) -> None:
    mq.create_queue("other")
    two = mqlite.limit("host", concurrency=2)
    jobs = mq.enqueue_batch(mqlite.job(queue, limit=two) for queue in ("other", *"qqqq"))
    assert [job.state for job in jobs] == ["queued"] * 2 + ["limited"] * 3
    assert peeked(mq, "q", jobs[2].seq_number).hold.reason == "limited"
    assert mq.receive_deferred("q", [jobs[2].seq_number]) == []
    one(mq, "q", max_messages=1).release()
    one(mq, "q", max_messages=1).complete()
    one(mq, "q", max_messages=1).reject()
    mq.redrive("q")
    assert states(mq, *jobs) == ["queued", "completed", "limited", "queued", "limited"]
    mq.cancel_job(jobs[0])
    assert states(mq, *jobs[2:]) == ["queued", "queued", "limited"]


def test_a_long_backlog_takes_turns_with_what_comes_later(world: World, mq: MQ) -> None:
    mq.enqueue_batch(mqlite.job("q", "a", limit=ONE) for _ in range(200))
    small = mqlite.limit("small", concurrency=1)
    mq.enqueue_batch([*(mqlite.job("q", "b", limit=small) for _ in "12"), mqlite.job("q", "c")])
    order = ""
    for _ in range(7):
        world.clock.advance(1)
        message = one(mq, "q")
        order += message.text
        message.complete()
    assert order == "abcabaa"


def test_a_delayed_or_retrying_job_holds_no_slot(world: World, mq: MQ) -> None:
    later = mq.enqueue("q", limit=ONE, delay="1s")
    failing, third = mq.enqueue("q", limit=ONE), mq.enqueue("q", limit=ONE)
    message = one(mq, "q")
    urgent = mq.enqueue("q", limit=ONE, priority=1)
    message.abandon("1h")
    assert states(mq, later, failing, third, urgent) == [*["scheduled"] * 2, "limited", "queued"]
    world.later(SECOND)
    mq.deliver_now("q", [failing.seq_number])
    assert states(mq, later, failing) == ["limited", "limited"]
    one(mq, "q")
    world.later(MINUTE)  # its worker has died
    assert states(mq, later, urgent) == ["limited", "queued"]


def test_a_rate_counts_every_attempt_and_nothing_is_saved_up(world: World, mq: MQ) -> None:
    rate = mqlite.limit("api", rate=2, per="10s")
    jobs = mq.enqueue_batch(mqlite.job("q", body, limit=rate) for body in "xabcd")
    mq.cancel_job(jobs[0])
    world.later(HOUR)
    first, second = mq.receive("q", max_messages=9)
    first.abandon()
    world.later(SECOND)
    second.complete()
    for passed, due in ((9 * SECOND - 1, []), (1, [b"a"]), (SECOND, [b"c"])):
        world.later(passed)
        assert bodies(mq.receive("q", max_messages=9)) == due


def test_a_job_that_is_put_off_gives_its_slot_back(world: World, mq: MQ) -> None:
    mq.enqueue("q", limit=ONE, unique="u", debounce="1s")
    world.later(SECOND)
    other = mq.enqueue("q", limit=ONE)
    assert other.state == "limited"
    assert states(mq, mq.enqueue("q", unique="u", debounce="1s"), other) == ["scheduled", "queued"]


def test_a_queue_with_a_limited_job_cannot_become_strict(mq: MQ) -> None:
    job = mq.enqueue("q", limit=ONE)
    with pytest.raises(mqlite.InvalidArgument, match=f"cannot become strict_fifo.*{job.id}"):
        mq.create_queue("q", ordering_mode="strict_fifo")
    assert info(mq, "q").config.ordering_mode == "standard"


def test_canceling_a_job_with_a_stricter_limit_unblocks_the_next(mq: MQ) -> None:
    _, strict = mq.enqueue_batch(mqlite.job("q", limit=ONE) for _ in "12")
    lax = mq.enqueue("q", limit=mqlite.limit(ONE.key, concurrency=2))
    mq.cancel_job(strict)
    assert states(mq, lax) == ["queued"]


def test_a_retry_that_never_began_does_not_count_for_a_rate(mq: MQ) -> None:
    twice = mqlite.limit("host", rate=2)
    job = mq.enqueue("q", limit=twice)
    one(mq, "q").abandon()
    mq.cancel_job(job)
    assert [mq.enqueue("q", limit=twice).state for _ in "12"] == ["queued", "limited"]


def test_a_job_of_higher_priority_displaces_one_that_has_not_started(mq: MQ) -> None:
    three = mqlite.limit("host", concurrency=3)
    started, *waiting = mq.enqueue_batch(mqlite.job("q", limit=three) for _ in "123")
    one(mq, "q", max_messages=1)
    urgent = mq.enqueue_batch(mqlite.job("q", body, limit=three, priority=1) for body in "abc")
    assert [job.state for job in urgent] == ["queued", "queued", "limited"]
    assert states(mq, started, *waiting) == ["running", "limited", "limited"]
    assert bodies(mq.receive("q", max_messages=9)) == [b"a", b"b"]


@pytest.mark.parametrize("mode", ["peek_lock", "receive_and_delete"])
@pytest.mark.parametrize("kind", ["concurrency", "rate"])
def test_a_free_slot_goes_to_the_queue_that_is_claimed_first(mq: MQ, kind, mode) -> None:
    mq.create_queue("first")
    three = mqlite.limit("host", **{kind: 3})
    older = mq.enqueue_batch(mqlite.job("q", limit=three, priority=1) for _ in "123")
    mq.enqueue_batch(mqlite.job("first", body, limit=three) for body in "ab")
    assert bodies(mq.receive("first", max_messages=9, mode=mode)) == [b"a", b"b"]
    left = 3 if (kind, mode) == ("concurrency", "receive_and_delete") else 1
    taken = mq.receive("q", max_messages=9)
    assert [message.job_id for message in taken] == [job.id for job in older[:left]]


def test_a_queue_without_a_worker_keeps_no_slot_from_the_others(mq: MQ) -> None:
    mq.create_queue("idle")
    parked = mq.enqueue("idle", limit=ONE)
    mq.enqueue_batch(mqlite.job("q", limit=ONE) for _ in "123")
    for _ in "123":
        message = one(mq, "q", max_messages=9)
        assert mq.receive("idle") == []
        message.complete()
    assert states(mq, parked) == ["queued"]


def test_a_worker_that_came_in_second_gets_the_next_slot(world: World, mq: MQ) -> None:
    def claim(queue: str, *served: str) -> list:
        return mq.do(Receive(queue=queue, worker=True, served_queues=[*served])).messages

    mq.create_queue("other")
    mq.enqueue("other", limit=ONE)
    mq.enqueue_batch(mqlite.job("q", limit=ONE) for _ in "1234")
    [running] = claim("q")
    assert claim("other") == []
    mq.complete("q", running.seq_number, running.lock_token)
    assert claim("q") == []
    world.later(SECOND)  # the other worker has not returned
    [running] = claim("q")
    assert claim("other") == []
    mq.complete("q", running.seq_number, running.lock_token)
    assert len(claim("q", "q", "other")) == 1  # a worker of both queues follows its own order


@pytest.mark.parametrize("batched", [False, True])
def test_limited_and_plain_jobs_share_a_queue(world: World, mq: MQ, batched: bool) -> None:
    mq.enqueue_batch(mqlite.job("q", "L", limit=ONE) for _ in range(10))
    for size in [30] if batched else [1] * 30:
        world.clock.advance(1)
        mq.enqueue_batch(mqlite.job("q", "p") for _ in range(size))
    order = ""
    for _ in range(13):
        world.clock.advance(1)
        message = one(mq, "q", max_messages=1)
        order += message.text
        message.complete()
    assert order == "LppLppLppLppL"


def test_a_strict_worker_leaves_a_slot_to_the_queue_that_it_prefers(world: World, mq: MQ) -> None:
    def claim(queue: str) -> list:
        order = {"served_queues": ["first", "q"], "strict_order": True}
        return mq.do(Receive(queue=queue, max_messages=9, worker=True, **order)).messages

    mq.create_queue("first")
    two = mqlite.limit("host", concurrency=2)
    mq.enqueue_batch(mqlite.job("q", body, limit=two) for body in "abc")
    preferred = mq.enqueue("first", limit=two)
    assert bodies(claim("q")) == [b"a"]
    assert claim("q") == []
    assert states(mq, preferred) == ["queued"]
    mq.pause_queue("first")
    world.later(SECOND)
    assert bodies(claim("q")) == [b"b"]


@pytest.mark.parametrize("state", ["queued", "limited"])
def test_a_bulk_action_takes_a_standby_for_limited(mq: MQ, state: str) -> None:
    mq.create_queue("other")
    jobs = {"queued": mq.enqueue("q", limit=ONE), "limited": mq.enqueue("other", limit=ONE)}
    assert mq.stats("other").active == 1
    other = "other" if state == "queued" else "q"
    assert mq.cancel_matching(queue=other, state=state) == 0
    assert mq.cancel_matching(queue=jobs[state].queue, state=state) == 1
