"""Jobs that have both a FIFO group and a limit."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

import mqlite
from contract.looks import SECOND, bodies, one, states
from contract.ways import World
from mqlite.engine import doctor
from mqlite.queue import MQ
from mqlite.requests.resumable import Park

ONE = mqlite.limit("customer", concurrency=1)
RATES = {
    "rate": mqlite.limit("customer", rate=2, per="1s"),
    "starts": mqlite.limit("customer", rate=2, per="1s", count="starts"),
    "quota": mqlite.limit("customer", quota=10, cost=5, per="1s"),
    "shares": mqlite.limit("customer", rate=2, per="1s", share="x", share_concurrency=1),
}


@pytest.fixture(autouse=True)
def _(mq: MQ) -> None:
    mq.create_queue("q")


def enqueue(mq: MQ, *names: str, limit: mqlite.Limit = ONE, **fields) -> list[mqlite.Job]:
    """The first letter of each name is its group."""
    return mq.enqueue_batch(
        mqlite.job("q", name, group_id=name[0], limit=limit, **fields) for name in names
    )


def drain(mq: MQ) -> list[str]:
    """Completes jobs until none is ready, and returns their names."""
    names = []
    while messages := mq.receive("q", max_messages=9):
        names += [message.text for message in messages]
        mq.complete_batch("q", messages)
    return names


@pytest.mark.parametrize("kind", RATES)
def test_groups_keep_their_order_and_their_common_rate(world: World, mq: MQ, kind: str) -> None:
    enqueue(mq, "a1", "a2", "a3", "b1", "b2", "b3", limit=RATES[kind])
    seconds = []
    for _ in range(3):
        seconds.append(drain(mq))
        world.later(SECOND)
    assert [len(each) for each in seconds] == [2, 2, 2]
    by_group = sorted((name for each in seconds for name in each), key=lambda name: name[0])
    assert by_group == ["a1", "a2", "a3", "b1", "b2", "b3"]


def test_only_a_head_waits_for_a_slot_so_a_retry_blocks_no_other_group(world: World, mq: MQ):
    jobs = enqueue(mq, "a1", "a2", "b1", "b2")
    assert [job.state for job in jobs] == ["queued", "queued", "limited", "queued"]
    one(mq, "q", max_messages=9).abandon("1s")
    assert drain(mq) == ["b1", "b2"]
    world.later(SECOND)
    assert drain(mq) == ["a1", "a2"]


def test_groups_with_shares_take_turns(mq: MQ) -> None:
    for group in "abc":
        enqueue(mq, *(group + number for number in "123"), limit=replace(ONE, share=group))
    assert "".join(name[0] for name in drain(mq)) == "abcabcabc"


@pytest.mark.parametrize("how", ["complete", "reject", "cancel", "expire", "delete", "unblock"])
def test_no_way_of_becoming_the_head_bypasses_the_limit(world: World, mq: MQ, how: str) -> None:
    mq.update_queue("q", block_on_dead_letter=how == "unblock")
    mq.enqueue("q", limit=ONE)
    running = one(mq, "q")
    head = mq.enqueue("q", group_id="a", ttl="1s")
    [second] = enqueue(mq, "a2")
    if how == "cancel":
        mq.cancel_job(head)
    elif how == "expire":
        world.later(11 * SECOND)
    elif how == "delete":
        one(mq, "q", mode="receive_and_delete", max_messages=9)
    elif how == "complete":
        one(mq, "q").complete()
    else:
        one(mq, "q").reject()
        mq.update_queue("q", block_on_dead_letter=False)
    assert (mq.receive("q"), states(mq, second)) == ([], ["limited"])
    running.complete()
    assert drain(mq) == ["a2"]


@pytest.mark.parametrize("second_is", ["limited", "queued", "released", "retried", "requeued"])
def test_a_retried_job_gets_the_slot_of_the_job_that_it_displaces(world: World, mq, second_is):
    limit = mqlite.limit("customer", rate=1, per="1s")
    first, _ = enqueue(mq, "a1", "a2", limit=limit)
    one(mq, "q").reject()
    assert mq.receive("q") == []
    if second_is != "limited":
        world.later(SECOND)
    message = None if second_is in ("limited", "queued") else one(mq, "q")
    mq.retry_job(first)
    if second_is == "released":
        message.release()
    elif second_is == "retried":
        message.abandon()
    elif second_is == "requeued":
        mq.do(Park(queue="q", seq_number=message.seq_number, lock_token=message.lock_token))
    names = []
    for _ in range(3):
        names += drain(mq)
        assert world.problems() == []
        world.later(SECOND)
    assert names == ["a1", "a2"]


def test_a_head_that_waits_for_an_overtaken_job_leaves_the_slot_to_others(mq: MQ) -> None:
    two = mqlite.limit("customer", concurrency=2)
    first, _ = enqueue(mq, "a1", "a2", limit=two)
    one(mq, "q").reject()
    overtaken = one(mq, "q")
    mq.retry_job(first)
    enqueue(mq, "b1", limit=two)
    assert drain(mq) == ["b1"]
    overtaken.complete()
    assert drain(mq) == ["a1"]


def test_pauses_and_overrides_reach_the_jobs_behind_a_head(mq: MQ) -> None:
    enqueue(mq, "a1", "a2", "b1", "b2", subject="post")
    one(mq, "q").complete()
    mq.pause_task("post")
    assert drain(mq) == []
    mq.set_limit(ONE.key, paused=True)
    mq.resume_task("post")
    assert drain(mq) == []
    mq.set_limit(ONE.key, paused=False, concurrency=9)
    assert bodies(mq.receive("q", max_messages=9)) == [b"a2", b"b1"]


def test_a_strict_queue_takes_limited_jobs_which_stay_limited_when_it_changes(mq: MQ) -> None:
    mq.update_queue("q", ordering_mode="strict_fifo")
    mq.enqueue_batch(mqlite.job("q", body, limit=ONE) for body in "1234")
    one(mq, "q", max_messages=9).complete()
    mq.update_queue("q", ordering_mode="standard")
    for body in "234":
        message = one(mq, "q", max_messages=9)
        assert message.text == body
        message.complete()


def test_a_retry_restores_a_limited_dependent_in_a_strict_queue(mq: MQ) -> None:
    mq.update_queue("q", ordering_mode="strict_fifo")
    first, _ = mq.enqueue_batch(mqlite.chain(*(mqlite.job("q", each, limit=ONE) for each in "12")))
    one(mq, "q").reject()
    mq.retry_job(first)
    assert drain(mq) == ["1", "2"]


@pytest.mark.costly
def test_one_receive_gets_past_hundreds_of_new_heads(mq: MQ) -> None:
    mq.enqueue("q", limit=ONE)
    one(mq, "q")
    mq.enqueue_batch(
        mqlite.job("q", group_id=str(number), limit=limit)
        for limit in (None, ONE)
        for number in range(200)
    )
    mq.complete_batch("q", mq.receive("q", max_messages=200))
    mq.enqueue("q", "other")
    assert one(mq, "q").text == "other"


def test_a_repair_takes_the_slot_from_a_job_behind_its_head(world: World, mq: MQ) -> None:
    _, second = enqueue(mq, "a1", "a2")
    world.change(f"UPDATE mqlite_slots SET seq = {second.seq_number}")
    assert any("behind the head" in each for each in world.problems())
    world.core.store.run(doctor.repair())
    assert (world.problems(), drain(mq)) == ([], ["a1", "a2"])
