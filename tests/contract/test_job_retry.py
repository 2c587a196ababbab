"""Retrying a failed job, with the steps that its failure has canceled."""

from __future__ import annotations

from contextlib import suppress

import pytest

import mqlite
from contract.looks import DAY, HOUR, SECOND, one, states
from contract.ways import World, together
from mqlite import chain, job
from mqlite.queue import MQ


@pytest.fixture(autouse=True)
def _(mq: MQ) -> None:
    mq.create_queue("q")


def step(name: str, **options):
    return job("q", name, id=name, **options)


def run(mq: MQ, failing: str = "") -> str:
    """Work until the queue is empty; returns the ids in the order in which they ran."""
    ran = ""
    while found := mq.receive("q"):
        [message] = found
        ran += message.job_id
        if message.job_id in failing:
            message.reject()
        else:
            message.complete(result=message.job_id)
    return ran


def test_a_retry_restores_steps_in_other_queues_with_their_whole_messages(mq: MQ) -> None:
    mq.create_queue("other")
    body = bytes(range(256)) * 400
    fields = {"subject": "s", "properties": {"k": "v"}, "priority": 3, "correlation_id": "c"}
    large = job("other", body, id="b", keep_arguments=False, **fields)
    mq.enqueue_batch(chain(step("a"), large, step("c")))
    for _ in range(2):
        assert run(mq, failing="a") == "a"
        assert states(mq, "a", "b", "c") == ["failed", "canceled", "canceled"]
        retried = mq.retry_job("a")
        assert (retried.state, retried.restored, retried.attempts) == ("queued", ["b", "c"], 0)
    assert (mq.get_job("c").state, mq.get_job("c").error) == ("blocked", "")
    assert run(mq) == "a"
    message = one(mq, "other")
    assert (message.body, message.inputs()) == (body, ["a"])
    assert {name: getattr(message, name) for name in fields} == fields
    message.complete()
    assert run(mq) == "c"


def test_only_a_failed_job_with_its_dead_letter_is_retried(mq: MQ) -> None:
    mq.enqueue_batch([*chain(step("a"), step("b")), step("c"), step("d", delay="1h")])
    run(mq, failing="a")
    for id_, state in {"b": "after job a", "c": "completed", "d": "scheduled"}.items():
        with pytest.raises(mqlite.InvalidArgument, match=state):
            mq.retry_job(id_)
    mq.purge("q")
    for id_, cause in {"a": "dead letter", "unknown": "does not exist"}.items():
        with pytest.raises(mqlite.NotFound, match=cause):
            mq.retry_job(id_)
    assert states(mq, *"abcd") == ["failed", "canceled", "completed", "scheduled"]


def test_a_step_after_two_failures_is_restored_by_the_second_retry(mq: MQ) -> None:
    mq.enqueue_batch(chain([step("a"), step("b"), step("c")], step("d"), step("e")))
    run(mq, failing="ab")
    first = mq.retry_job("a")
    assert (first.restored, first.still_canceled) == ([], ["d", "e"])
    assert run(mq) == "a"
    assert mq.retry_job("b").restored == ["d", "e"]
    one(mq, "q").complete(result="b")
    assert one(mq, "q").inputs() == ["a", "b", "c"]


def test_concurrent_retries_restore_a_step_once(mq: MQ) -> None:
    mq.enqueue_batch(chain([step("a"), step("b")], step("c")))
    run(mq, failing="ab")

    def retry(index: int) -> None:
        with suppress(mqlite.InvalidArgument):
            mq.retry_job("ab"[index % 2])

    together(4, retry)
    assert run(mq) == "abc"


def test_a_retry_does_not_restore_steps_that_a_user_canceled(mq: MQ) -> None:
    mq.enqueue_batch(chain(step("a"), [step("b"), step("c"), step("d")]))
    mq.enqueue_batch([step("e", after="b"), step("f", after="c")])
    mq.cancel_job("b")
    run(mq, failing="a")
    mq.cancel_job("c")
    assert mq.retry_job("a").restored == ["d"]
    assert run(mq) == "ad"


def test_steps_that_came_after_the_failure_are_restored_once(mq: MQ) -> None:
    mq.enqueue_batch(chain(step("a"), step("b", unique="k")))
    run(mq, failing="a")
    mq.enqueue_batch([step("c", after="b"), step("d", after="a", unique="k")])
    assert mq.retry_job("a").restored == ["b", "c"]
    assert mq.enqueue("q", after="a", unique="k").id == "b"
    assert run(mq) == "abc"


def test_a_retried_job_takes_its_unique_key_again_if_that_is_free(mq: MQ) -> None:
    mq.enqueue_batch([step("a", unique="k"), step("b", unique="l")])
    run(mq, failing="ab")
    mq.enqueue_batch([step("c", unique="l")])
    assert [mq.retry_job(id_).state for id_ in "ab"] == ["queued", "queued"]
    assert [mq.enqueue("q", unique=key).id for key in "kl"] == ["a", "c"]


def test_a_superseded_job_is_neither_retried_nor_counted(world: World, mq: MQ) -> None:
    mq.enqueue_batch([step("a", unique="k", debounce="1s")])
    world.later(SECOND)
    run(mq, failing="a")
    mq.enqueue_batch([step("b", unique="k", debounce="1s")])
    with pytest.raises(mqlite.InvalidArgument, match="'b', a later call"):
        mq.retry_job("a")
    assert mq.redrive("q").count == 0
    assert states(mq, "a") == ["canceled"]


@pytest.mark.parametrize(("failing", "ran"), [("", "xab"), ("b", "xabh")])
def test_a_blocked_failure_handler_waits_for_restored_steps(mq: MQ, failing: str, ran: str) -> None:
    mq.enqueue_batch(chain([step("a"), step("x", priority=-1)], step("b"), on_failure=step("h")))
    one(mq, "q").reject()
    other = one(mq, "q")
    mq.retry_job("a")
    assert mq.get_job("h").waiting_for == 3
    other.complete()
    assert "x" + run(mq, failing) == ran
    assert states(mq, "h") == ["completed" if failing else "canceled"]


def test_the_handler_of_a_canceled_step_is_restored_with_it(mq: MQ) -> None:
    mq.enqueue_batch([*chain(step("a"), step("b")), step("h", after="b", if_failed=True)])
    assert run(mq, failing="a") == "a"
    assert mq.retry_job("a").restored == ["b", "h"]
    assert run(mq, failing="b") == "abh"


def test_restored_steps_keep_their_place_in_a_fifo_group(mq: MQ) -> None:
    mq.enqueue_batch([*chain(*(step(id_, group_id="g") for id_ in "abc")), step("d", group_id="g")])
    one(mq, "q").reject()
    mq.retry_job("a")
    assert run(mq) == "abcd"


def test_restored_steps_obey_their_limit_delay_and_ttl(world: World, mq: MQ) -> None:
    limit = mqlite.limit("k", concurrency=1)
    group = [step("b", limit=limit), step("c", limit=limit), step("d", delay="2h")]
    mq.enqueue_batch(chain(step("a"), [*group, step("e", ttl="1s")]))
    run(mq, failing="a")
    world.later(HOUR)
    mq.retry_job("a")
    world.later(SECOND)
    one(mq, "q").complete()
    assert states(mq, *"bcde") == ["queued", "limited", "scheduled", "queued"]
    world.later(HOUR)
    assert states(mq, *"de") == ["queued", "failed"]


def test_steps_and_their_inputs_are_retained_as_long_as_the_dead_letter(
    world: World, mq: MQ
) -> None:
    for ids in ("abcd", "wxyz"):
        first, second, *rest = map(step, ids)
        mq.enqueue_batch(chain([first, second], *rest))
    run(mq, failing="aw")
    world.later(3 * DAY)
    mq.delete_matching(state="completed")
    mq.retry_job("a")
    one(mq, "q").complete(result="a")
    assert one(mq, "q").inputs() == ["a", "b"]
    mq.purge("q")
    mq.cancel_job("c")
    world.later(2 * DAY)
    assert mq.list_jobs() == []


def test_a_step_of_a_deleted_queue_stays_canceled(mq: MQ) -> None:
    mq.create_queue("other")
    mq.enqueue_batch(chain(step("a"), job("other", id="b"), step("c")))
    run(mq, failing="a")
    mq.delete_queue("other")
    assert mq.retry_job("a").still_canceled == ["b", "c"]
    assert run(mq) == "a"


def test_a_long_chain_is_restored_whole(mq: MQ) -> None:
    first, *rest = mq.enqueue_batch(chain(*(job("q") for _ in range(40))))
    one(mq, "q").reject()
    assert mq.retry_job(first).restored == [each.id for each in rest]
    assert len(mq.list_jobs(state="blocked")) == 39


@pytest.mark.parametrize("dry_run", [True, False])
def test_a_redrive_and_a_bulk_retry_say_what_stays_canceled(mq: MQ, dry_run: bool) -> None:
    mq.enqueue_batch([*chain(step("a"), step("b")), *chain(step("x"), step("y"), step("z"))])
    run(mq, failing="ax")
    assert mq.redrive("q", max_messages=1, dry_run=dry_run).still_canceled == ("b",)
    reports = []
    assert (
        mq.retry_matching(workflow="x", dry_run=dry_run, restore=False, progress=reports.append)
        == 1
    )
    assert reports[-1].still_canceled == ("y", "z")
    assert run(mq) == ("" if dry_run else "ax")


def test_a_step_that_a_redrive_has_left_can_be_retried_itself(mq: MQ) -> None:
    mq.enqueue_batch(chain(step("a"), step("b"), step("c")))
    run(mq, failing="a")
    mq.redrive("q")
    assert run(mq) == "a"
    assert mq.retry_job("b").restored == ["c"]
    assert run(mq) == "bc"


def test_a_step_that_the_program_has_enqueued_again_is_not_restored_too(mq: MQ) -> None:
    mq.enqueue_batch(chain(step("a"), [step("b", subject="ship"), step("c", subject="mail")]))
    run(mq, failing="a")
    mq.redrive("q")
    mq.enqueue_batch([step("d", after="a", subject="ship")])
    run(mq, failing="a")
    assert mq.retry_job("a").still_canceled == []
    assert run(mq) == "acd"


def test_a_bulk_retry_restores_a_step_after_failures_in_two_queues(mq: MQ) -> None:
    mq.create_queue("other")
    mq.enqueue_batch(chain([step("a"), job("other", id="b")], step("c")))
    run(mq, failing="a")
    one(mq, "other").reject()
    reports = []
    assert mq.retry_matching(state="failed", restore=True, progress=reports.append) == 2
    assert (reports[-1].restored, reports[-1].still_canceled) == (("c",), ())
    one(mq, "other").complete()
    assert run(mq) == "ac"
    with pytest.raises(mqlite.InvalidArgument, match="restore"):
        mq.cancel_matching(queue="q", restore=True)


@pytest.mark.parametrize(
    ("state", "deleted"),
    [("completed", "z"), ("canceled", "cr"), (["completed", "canceled"], "bcrz")],
)
def test_a_dry_run_does_not_count_jobs_that_a_delete_keeps(mq: MQ, state, deleted: str) -> None:
    mq.enqueue_batch(chain([step("a"), step("b")], step("c")))  # A retry of a needs b's result.
    mq.enqueue_batch(chain(step("x"), step("y", delay="1h")))  # y still needs x's result.
    mq.enqueue_batch([step("z")])
    run(mq, failing="a")
    mq.enqueue_batch([step("r")])
    mq.cancel_job(one(mq, "q").job_id)  # An empty row stays for its worker.
    before = mq.list_jobs()
    assert mq.delete_matching(state=state, dry_run=True) == len(deleted)
    assert mq.list_jobs() == before
    assert mq.delete_matching(state=state) == len(deleted)
    assert {job.id for job in before} - {job.id for job in mq.list_jobs()} == set(deleted)
