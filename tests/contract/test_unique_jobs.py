"""Unique keys and debounce in combination with chains, retries and redrives."""

from __future__ import annotations

import pytest

import mqlite
from contract.looks import MINUTE, SECOND, one, states
from contract.ways import World
from mqlite.queue import MQ
from mqlite.requests.jobs import Enqueue


@pytest.fixture(autouse=True)
def _(mq: MQ) -> None:
    mq.create_queue("q")


def job(body: str = "", **options) -> mqlite.OutJob:
    return mqlite.job("q", body, **options)


def test_a_step_is_a_duplicate_only_of_one_with_the_same_predecessors(mq: MQ) -> None:
    plain = mq.enqueue("q", unique="u")
    first, step, last = mq.enqueue_batch(mqlite.chain(job(unique="v"), job(unique="u"), job()))
    assert (step.duplicate, step.state, last.state) == (False, "blocked", "blocked")
    again = mq.enqueue_batch(mqlite.chain(job(unique="v"), job(unique="u"), job()))
    assert [each.id for each in again[:2]] == [first.id, step.id]
    assert mq.get_job(again[2]).after == [step.id]
    assert not mq.enqueue("q", unique="u", after=[first, plain]).duplicate
    assert not mq.enqueue("q", unique="u", after=first, if_failed=True).duplicate


def test_a_plain_call_is_a_duplicate_of_a_step_only_once_that_is_unblocked(mq: MQ) -> None:
    _, step = mq.enqueue_batch(mqlite.chain(job(), job(unique="u")))
    plain = mq.enqueue("q", unique="u")
    assert not plain.duplicate
    mq.cancel_job(plain)
    one(mq, "q").complete()
    assert mq.enqueue("q", unique="u").id == step.id


def test_every_failed_workflow_gets_its_unique_failure_job(mq: MQ) -> None:
    chains = [mq.enqueue_batch(mqlite.chain(job(), on_failure=job(unique="alert"))) for _ in "123"]
    good, *bad = mq.receive("q", max_messages=3)
    good.complete()
    for message in bad:
        message.reject()
    assert states(mq, *(chain[-1] for chain in chains)) == ["canceled", "queued", "queued"]


ENDINGS = {
    "abandon": lambda world, message: message.abandon("1h"),
    "release": lambda world, message: message.release(),
    "defer": lambda world, message: message.defer(),
    "lease expires": lambda world, message: world.later(MINUTE),
}


@pytest.mark.parametrize("newer_first", [False, True])
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_debounced_job_gets_no_attempt_after_a_newer_one(world, mq, ending, newer_first) -> None:
    older = mq.enqueue("q", "older", unique="u", debounce="1s")
    world.later(SECOND)
    message = one(mq, "q")
    if not newer_first:
        ENDINGS[ending](world, message)
    newer = mq.enqueue("q", "newer", unique="u", debounce="1s")
    if newer_first:
        assert states(mq, older) == ["running"]
        ENDINGS[ending](world, message)
    if not newer.duplicate:  # a released job has not started, and takes the newer body
        ended = mq.get_job(older)
        assert (ended.state, newer.id in ended.error) == ("canceled", True)
    world.later(SECOND)
    assert one(mq, "q").text == "newer"


@pytest.mark.parametrize("target", ["q", "other"])
def test_a_redrive_does_not_run_a_job_that_was_replaced(world: World, mq: MQ, target: str) -> None:
    mq.create_queue("other")
    older = mq.enqueue("q", unique="u", debounce="1s")
    world.later(SECOND)
    one(mq, "q").reject()
    newer = mq.enqueue("q", unique="u", debounce="1s")
    mq.redrive("q", target=target)
    assert newer.id in mq.get_job(older).error
    assert states(mq, older, newer) == ["canceled", "scheduled"]


def test_a_superseded_job_does_not_hold_its_unique_key(world: World, mq: MQ) -> None:
    mq.enqueue("q", unique="u", debounce="1s")
    world.later(SECOND)
    one(mq, "q")
    mq.cancel_job(mq.enqueue("q", unique="u", debounce="1s"))
    assert not mq.enqueue("q", unique="u").duplicate


def test_calls_delay_a_debounced_job_no_longer_than_its_maximum(world: World, mq: MQ) -> None:
    def call(body: str) -> mqlite.Job:
        return mq.enqueue("q", body, unique="u", debounce="2s", max_debounce="3s")

    start = call("0").enqueued_at_ms
    for second, due in ((1, 3), (2, 3)):
        world.later(SECOND)
        assert call(str(second)).due_at_ms == start + due * SECOND
    world.later(SECOND)
    assert not call("next").duplicate
    first = one(mq, "q")
    assert first.text == "2"
    first.complete()
    world.later(2 * SECOND)
    assert one(mq, "q").text == "next"
    with pytest.raises(mqlite.InvalidArgument, match="max_debounce needs debounce"):
        mq.enqueue("q", unique="u", max_debounce="1s")


def test_a_batch_debounces_its_own_calls(world: World, mq: MQ) -> None:
    jobs = mq.enqueue_batch(job(body, unique="u", debounce="1s") for body in ("a", "b", "c" * 5000))
    assert [(each.id, each.duplicate) for each in jobs] == [(jobs[0].id, n > 0) for n in range(3)]
    world.later(SECOND)
    assert one(mq, "q").text == "c" * 5000


@pytest.mark.parametrize("options", [{}, {"unique": "u"}])
def test_a_used_id_is_a_duplicate_except_for_a_retry_of_its_own_call(mq: MQ, options) -> None:
    jobs = [job(**options)]
    calls = [mq.do(Enqueue(jobs=jobs, call_id=number)) for number in (7, 7, 8)]
    calls.append(mq.enqueue_batch(jobs))
    assert [each.duplicate for [each] in calls] == [False, False, True, True]
