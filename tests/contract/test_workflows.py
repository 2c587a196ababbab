"""Jobs that come after others: chains, groups, and what a failure stops."""

from __future__ import annotations

from contextlib import suppress

import msgspec
import pytest

import mqlite
from contract.looks import DAY, HOUR, SECOND, counts, one, states
from contract.ways import World, together
from mqlite import chain, job
from mqlite.queue import MQ


@pytest.fixture(autouse=True)
def _(mq: MQ) -> None:
    mq.create_queue("q")


def test_a_group_follows_a_job_and_a_job_gets_the_results_of_the_group(mq: MQ) -> None:
    mq.create_queue("sum")
    mq.enqueue("q", "of no workflow", delay="1h")
    jobs = mq.enqueue_batch(chain(job("q"), [job("q") for _ in range(5)], [], job("sum")))
    assert [(each.step, each.waiting_for) for each in jobs] == [(0, 0), *[(1, 1)] * 5, (2, 5)]
    assert mq.list_jobs(workflow=jobs[3]) == jobs[::-1]
    first = one(mq, "q", max_messages=9)
    assert first.inputs() == []
    first.complete(result="split")
    group = mq.receive("q", max_messages=9)
    assert group[0].inputs() == ["split"]
    mq.complete_batch("q", group[3:], results=[3, 4])
    assert states(mq, jobs[-1]) == ["blocked"]
    together(3, lambda index: group[index].complete(result=index))
    assert one(mq, "sum").inputs(int) == [0, 1, 2, 3, 4]


def test_a_failure_cancels_all_that_depends_on_it_and_nothing_else(mq: MQ) -> None:
    steps = [job("q", id="bad"), job("q")], job("q", group_id="g"), job("q", delay="1h")
    bad, beside, *stopped = mq.enqueue_batch(chain(*steps))
    mq.send("q", "behind it in its group", group_id="g")
    one(mq, "q").reject()
    stopped.append(mq.enqueue("q", after=bad))
    assert {(each.state, each.error) for each in map(mq.get_job, stopped)} == {
        ("canceled", "it comes after job bad, which has failed")
    }
    listed = mq.list_jobs(state="canceled")
    assert {(each.canceled_after, each.canceled_after_failure) for each in listed} == {
        ("bad", True)
    }
    assert states(mq, beside) == ["queued"]
    assert len(mq.receive("q", max_messages=9)) == 2


def test_only_a_predecessor_is_named_as_the_cause_of_a_cancel(mq: MQ) -> None:
    first, second = mq.enqueue_batch(chain(job("q", id="first"), job("q")))
    other = mq.enqueue("q")
    mq.cancel_job(first)
    second = mq.get_job(second)
    assert (second.canceled_after, second.canceled_after_failure) == ("first", False)
    assert mq.cancel_job(other, reason=second.error).canceled_after == ""


def test_a_restored_job_no_longer_names_a_cause(mq: MQ) -> None:
    first, second = mq.enqueue_batch(chain(job("q"), job("q")))
    one(mq, "q").reject()
    assert mq.get_job(second).canceled_after == first.id
    mq.retry_job(first)
    second = mq.get_job(second)
    assert (second.canceled_after, second.canceled_after_failure) == ("", False)


def test_a_job_waits_for_others_then_its_time_then_a_slot(world: World, mq: MQ) -> None:
    limit = mqlite.limit("k", concurrency=1)
    first = mq.enqueue("q")
    early, late = (mq.enqueue("q", after=first, delay=d, limit=limit) for d in ("1s", "1h"))
    world.later(SECOND)
    assert states(mq, early, late) == ["blocked", "scheduled"]
    one(mq, "q").complete()
    assert states(mq, early, late) == ["queued", "scheduled"]
    world.later(HOUR)
    assert states(mq, late, mq.enqueue("q", after=first)) == ["limited", "queued"]


def test_a_blocked_job_does_not_expire_and_keeps_its_inputs(world: World, mq: MQ) -> None:
    *_, last = mq.enqueue_batch(chain([job("q"), job("q")], job("q", ttl="1s")))
    one(mq, "q").complete(result="old")
    world.later(2 * DAY)
    one(mq, "q").complete(result="new")
    assert one(mq, "q").inputs() == ["old", "new"]
    world.later(SECOND)
    assert states(mq, last) == ["failed"]
    mq.purge("q")
    world.later(DAY)
    assert (mq.list_jobs(), world.rows("SELECT * FROM mqlite_dependencies")) == ([], [])


def test_a_successor_of_a_duplicate_depends_on_the_existing_job(mq: MQ) -> None:
    holder = mq.enqueue("q", unique="u")
    _, follower = mq.enqueue_batch(chain(job("q", unique="u"), job("q")))
    assert mq.get_job(follower).after == [holder.id]
    mq.cancel_job(holder)
    assert counts(mq, "q") == {}


def test_the_next_step_starts_in_the_transaction_that_settles(world: World, mq: MQ) -> None:
    with world.handle.blocking() as own:
        with own.transaction() as tx:
            jobs = tx.enqueue_batch(chain(job("q"), job("q")))
        lease = one(mq, "q").lease
        with suppress(ZeroDivisionError), own.transaction() as tx:
            tx.complete("q", *lease, result="never")
            raise ZeroDivisionError
        assert states(mq, *jobs) == ["running", "blocked"]
        with own.transaction() as tx:
            tx.complete("q", *lease, result=1)
    assert one(mq, "q").inputs() == [1]


def test_the_time_a_job_was_blocked_is_not_the_age_of_its_queue(world: World, mq: MQ) -> None:
    def ages() -> set[int]:
        return {each.oldest_message_age_ms for each in (mq.stats("q"), *mq.list_stats())}

    _, second = mq.enqueue_batch(chain(job("q"), job("q")))
    world.later(HOUR)
    mq.enqueue("q", "has a higher number, and has waited longer")
    world.later(5 * SECOND)
    one(mq, "q").complete()
    world.later(SECOND)
    assert ages() == {6 * SECOND}
    one(mq, "q").complete()
    assert ages() == {SECOND}
    assert mq.get_job(second).enqueued_at_ms == second.enqueued_at_ms


def test_canceling_a_long_chain_spares_a_parallel_chain(mq: MQ) -> None:
    root = mq.enqueue("q")
    doomed, spared = (
        mq.enqueue_batch(chain(job("q", after=root), *(job("q") for _ in range(39)))) for _ in "12"
    )
    last = mq.enqueue("q", after=[doomed[-1], spared[-1]])
    mq.cancel_job(doomed[0])
    canceled = mq.list_jobs(state="canceled", limit=100)
    assert {each.id for each in canceled} == {each.id for each in (*doomed, last)}
    assert counts(mq, "q") == {"active": 1, "deferred": 40}


def test_one_request_joins_workflows_and_stops_what_follows_a_canceled_job(mq: MQ) -> None:
    a, b, gone = (mq.enqueue("q") for _ in "123")
    mq.cancel_job(gone)
    made = mq.enqueue_batch(
        [
            *chain([job("q", after=b), job("q", after=a)], job("q")),
            *chain(job("q", after=gone), job("q"), job("q", after=gone)),
        ]
    )
    assert [each.state for each in made] == ["blocked"] * 3 + ["canceled"] * 3
    assert [len(mq.list_jobs(workflow=each)) for each in (a, b, gone)] == [5, 5, 4]


def test_a_failure_handler_runs_once_when_all_steps_have_ended(mq: MQ) -> None:
    steps = [job("q"), job("q"), job("q")], *(job("q") for _ in range(20))
    *_, last, handler = mq.enqueue_batch(chain(*steps, on_failure=job("q")))
    first, second, third = mq.receive("q", max_messages=9)
    first.reject()
    second.reject()
    assert states(mq, last, handler) == ["canceled", "blocked"]
    third.complete()
    assert one(mq, "q").job_id == handler.id
    mq.redrive("q")
    assert states(mq, first.job_id, handler) == ["queued", "running"]


@pytest.mark.parametrize("ending", ["completed", "canceled", "redriven"])
def test_a_failure_handler_is_canceled_where_nothing_has_failed(mq: MQ, ending: str) -> None:
    *_, handler = mq.enqueue_batch(chain([job("q"), job("q")], on_failure=job("q")))
    follower = mq.enqueue("q", after=handler)
    first, second = mq.receive("q", max_messages=9)
    if ending == "canceled":
        mq.cancel_job(first.job_id)
    elif ending == "redriven":
        first.reject()
        mq.redrive("q")
        one(mq, "q").complete()
    else:
        first.complete()
    assert states(mq, handler) == ["blocked"]
    second.complete()
    assert states(mq, handler, follower) == ["canceled", "canceled"]
    assert counts(mq, "q") == {}


def test_a_failure_handler_of_finished_jobs_is_decided_immediately(mq: MQ) -> None:
    good, bad = mq.enqueue("q"), mq.enqueue("q")
    one(mq, "q").complete()
    one(mq, "q").reject()
    assert mq.enqueue("q", after=good, if_failed=True).state == "canceled"
    assert mq.enqueue("q", after=[good, bad], if_failed=True).state == "queued"
    with pytest.raises(mqlite.InvalidArgument, match="if_failed needs after"):
        mq.enqueue("q", if_failed=True)


def test_a_job_may_be_allowed_to_finish_an_attempt_after_its_ttl(world: World, mq: MQ) -> None:
    jobs = mq.enqueue_batch(job("q", ttl="5s", expire_running=False) for _ in range(3))
    succeeds, fails = mq.receive("q", max_messages=2)
    world.clock.advance(10 * SECOND)
    world.maintain()
    assert states(mq, *jobs) == ["running", "running", "failed"]
    succeeds.complete()
    fails.abandon("2s")
    world.clock.advance(SECOND)
    world.maintain()
    assert states(mq, *jobs) == ["completed", "failed", "failed"]


def test_a_step_after_a_failure_handler_waits_for_the_step_before_it(mq: MQ) -> None:
    mq.create_queue("steps")
    first, handler, last = (mqlite.job("steps", id=name) for name in ("first", "handler", "last"))
    mq.enqueue_batch(mqlite.chain(first, msgspec.structs.replace(handler, if_failed=True), last))
    for expected in ("first", "last"):
        [message] = mq.receive("steps", max_messages=3)
        assert message.job_id == expected
        message.complete()


@pytest.mark.slow
@pytest.mark.without("libsql", "each level takes several round trips")
def test_a_long_sequence_of_unneeded_failure_handlers_is_canceled(world: World, mq: MQ) -> None:
    mq.create_queue("steps")
    mq.enqueue("steps", id="0")
    handlers = [mqlite.job("steps", id=str(index + 1), after=str(index)) for index in range(250)]
    mq.enqueue_batch([msgspec.structs.replace(each, if_failed=True) for each in handlers])
    mq.receive("steps")[0].complete()
    for _ in range(20):  # Each transaction cancels a limited number of levels.
        world.maintain()
    assert [mq.get_job(id_).state for id_ in ("0", "250")] == ["completed", "canceled"]
    assert mq.stats("steps").total == 0
