"""The requests behind a job's steps: fenced checkpoints, parking, signals and children."""

from __future__ import annotations

from typing import Any
from uuid import uuid4

import pytest

import mqlite
from contract.looks import DAY, HOUR, SECOND, one, states
from contract.ways import World
from mqlite import chain, job
from mqlite.queue import MQ
from mqlite.requests import checks
from mqlite.requests.resumable import (
    Gather,
    ListChildren,
    ListSteps,
    Park,
    ReadHistory,
    SaveCheckpoint,
    SaveStepErrors,
    SignalJob,
)


@pytest.fixture(autouse=True)
def _(mq: MQ) -> None:
    mq.create_queue("q", max_delivery_count=2)
    mq.create_queue("kids", max_delivery_count=1)


def ask(mq: MQ, kind: Any, message: mqlite.Message, /, **fields: Any) -> Any:
    seq, token = message.lease
    return mq.do(kind(queue=message.queue, seq_number=seq, lock_token=token, **fields))


def steps(mq: MQ, of: Any) -> list[tuple[Any, ...]]:
    return [(step.kind, step.name, step.state, step.value) for step in mq.list_steps(of)]


def test_only_the_holder_of_the_lease_stores_a_checkpoint(world: World, mq: MQ) -> None:
    first = mq.enqueue("q", id="j", retain="1s")
    message = one(mq, "q")
    for kind, again in (("step", False), ("checkpoint", True)):
        assert ask(mq, SaveCheckpoint, message, kind=kind, name="é", value=[1])
        assert ask(mq, SaveCheckpoint, message, kind=kind, name="é", value={"n": 2}) == again
    world.later(HOUR)
    with pytest.raises(mqlite.LockLost):
        ask(mq, SaveCheckpoint, message, name="é", value=3)
    assert steps(mq, first) == [
        ("step", "é", "completed", [1]),
        ("checkpoint", "é", "completed", {"n": 2}),
    ]
    one(mq, "q").complete()
    world.later(DAY)
    with pytest.raises(mqlite.NotFound):
        mq.list_steps("j")
    assert mq.list_steps(mq.enqueue("q", id="j")) == []


def test_stored_dicts_keep_their_order(mq: MQ) -> None:
    parent, value = mq.enqueue("q"), {"z": 1, "a": 2}
    message = one(mq, "q")
    ask(mq, SaveCheckpoint, message, kind="step", name="plan", value=checks.encode_result(value))
    mq.signal_job(parent, "go", value)
    ask(mq, Gather, message, name="all", jobs=[job("kids")])
    one(mq, "kids").complete(result=value)
    stored = [step.value for step in mq.list_steps(parent)[:2]]
    stored += [child.result for child in mq.list_children(parent, "all")]
    assert [list(each) for each in stored] == [["z", "a"]] * 3


def test_a_wait_begins_anew_and_a_retry_clears_only_its_last_timeout(world: World, mq: MQ) -> None:
    waiter = mq.enqueue("q")
    message = one(mq, "q")
    ask(mq, SaveCheckpoint, message, kind="wait", name="go", value=1)
    ask(mq, Park, message, kind="wait", name="go", after_ms=HOUR)
    assert steps(mq, waiter) == [("wait", "go", "waiting", 1)]
    assert mq.receive("q") == []
    world.later(HOUR)
    message = one(mq, "q")
    ask(mq, SaveCheckpoint, message, kind="wait", name="go", value=2, fatal=True)
    message.reject("timed out")
    mq.retry_job(waiter)
    assert steps(mq, waiter) == [("wait", "go", "timed_out", 1)]
    ask(mq, Park, one(mq, "q"), kind="wait", name="go")
    assert states(mq, waiter) == ["blocked"]
    assert mq.signal_job(waiter, "go").state == "queued"


def test_a_sleeping_job_keeps_its_key_and_group_but_no_attempt_or_ttl(world: World, mq: MQ) -> None:
    sleeper = mq.enqueue("q", unique="u", group_id="g", ttl="1m")
    mq.enqueue("q", group_id="g")
    message = one(mq, "q")
    for _ in range(2):  # a retry of the request succeeds
        ask(mq, Park, message, kind="sleep", name="nap", after_ms=HOUR)
    found = mq.get_job(sleeper)
    assert (found.state, found.attempts) == ("scheduled", 0)
    assert mq.enqueue("q", unique="u").duplicate
    world.later(HOUR - SECOND)
    assert mq.receive("q") == []
    mq.deliver_now("q", [sleeper.seq_number])
    ask(mq, Park, one(mq, "q"), kind="sleep", name="nap", after_ms=HOUR)
    assert mq.get_job(sleeper).due_at_ms == found.due_at_ms
    world.later(SECOND)
    assert (one(mq, "q").job_id, steps(mq, sleeper)[0][2]) == (sleeper.id, "completed")


def test_a_parked_job_frees_its_slot_and_its_run_counts_for_the_rate(world: World, mq: MQ) -> None:
    limit = mqlite.limit("k", concurrency=1, rate=2, per="10s")
    first, second = mq.enqueue("q", limit=limit), mq.enqueue("q", limit=limit)
    ask(mq, Park, one(mq, "q"), kind="wait", name="go")
    assert states(mq, first, second) == ["blocked", "queued"]
    assert mq.signal_job(first, "go").state == "limited"
    one(mq, "q").complete()
    assert states(mq, first) == ["limited"]
    world.later(10 * SECOND)
    assert states(mq, first) == ["queued"]


@pytest.mark.parametrize(("after_ms", "state"), [(0, "blocked"), (DAY, "scheduled")])
def test_the_first_signal_of_its_name_wakes_a_job(mq: MQ, after_ms: int, state: str) -> None:
    waiter = mq.enqueue("q")
    ask(mq, Park, one(mq, "q"), kind="wait", name="go", after_ms=after_ms)
    assert mq.signal_job(waiter, "other").state == state
    assert mq.do(ListSteps(id=waiter.id, name="other")).waiting.name == "go"
    assert mq.receive_deferred("q", [waiter.seq_number]) == []
    first, second = mq.signal_job(waiter, "go", 1), mq.signal_job(waiter, "go", 2)
    assert [(each.state, each.duplicate) for each in (first, second)] == [
        ("queued", False),
        ("queued", True),
    ]
    assert steps(mq, waiter)[::2] == [
        ("wait", "go", "completed", None),
        ("signal", "go", "completed", 1),
    ]
    one(mq, "q").complete()
    assert mq.signal_job(waiter, "late").finished
    with pytest.raises(mqlite.NotFound):
        mq.signal_job("unknown", "go")


def test_only_a_signal_that_failed_its_job_is_replaced(mq: MQ) -> None:
    waiter = mq.enqueue("q")
    mq.signal_job(waiter, "go", "wrong")
    message = one(mq, "q")
    ask(mq, SaveCheckpoint, message, kind="signal", name="go", fatal=True)
    assert [mq.signal_job(waiter, "go", value).duplicate for value in (1, 2)] == [False, True]
    ask(mq, SaveCheckpoint, message, kind="signal", name="go", fatal=False)
    assert steps(mq, waiter) == [("signal", "go", "completed", 1)]


def test_a_signal_before_the_parking_is_not_lost_and_skips_no_backoff(mq: MQ) -> None:
    waiter = mq.enqueue("q")
    message = one(mq, "q")
    mq.signal_job(waiter, "early")
    ask(mq, Park, message, kind="wait", name="early")
    ask(mq, Park, one(mq, "q"), kind="wait", name="go", after_ms=DAY)
    mq.deliver_now("q", [waiter.seq_number])
    one(mq, "q").abandon("1h")
    assert mq.signal_job(waiter, "go").state == "scheduled"


def test_a_parent_continues_when_all_its_children_have_ended(world: World, mq: MQ) -> None:
    before, parent, follower = mq.enqueue_batch(chain(job("q"), job("q"), job("q")))
    one(mq, "q").complete()
    children = [job("kids", retain="1s"), *chain(job("kids", retain="1s"), job("kids"))]
    ask(mq, Gather, one(mq, "q"), name="all", jobs=children)
    found = mq.get_job(parent)
    assert (found.state, found.waiting_for, found.after) == ("blocked", 3, [before.id])
    good, bad = mq.receive("kids", max_messages=9)
    good.complete(result="x" * 300)
    assert states(mq, parent) == ["blocked"]
    bad.reject()
    world.later(2 * DAY)
    assert states(mq, parent, follower) == ["queued", "blocked"]
    ask(mq, Gather, one(mq, "q"), name="all", jobs=[job("kids")])
    assert [(each.id, each.state, each.result) for each in mq.list_children(parent, "all")] == [
        (children[0].id, "completed", "x" * 300),
        (children[1].id, "failed", None),
        (children[2].id, "canceled", None),
    ]
    page = mq.do(ListChildren(id=parent.id, name="all", offset=1, limit=1))
    assert ([each.id for each in page.jobs], page.next_offset) == ([children[1].id], 2)
    assert (mq.receive("kids"), mq.list_children(parent, "other")) == ([], [])


def test_canceling_a_parent_cancels_the_descendants_that_no_other_needs(
    world: World, mq: MQ
) -> None:
    own = mq.enqueue("kids", unique="a program's", delay="1h")
    shared = {"unique": "shared", "delay": "1h"}
    parent, other = mq.enqueue("q"), mq.enqueue("q")
    children = [job("q"), job("kids", **shared), job("kids", unique="a program's")]
    ask(mq, Gather, one(mq, "q"), name="a", jobs=children)
    ask(mq, Gather, one(mq, "q"), name="a", jobs=[job("kids", **shared)])
    ask(mq, Gather, one(mq, "q"), name="a", jobs=[grandchild := job("q")])
    running = one(mq, "q")
    mq.cancel_job(parent)
    assert states(mq, children[0], grandchild) == ["canceled"] * 2
    assert states(mq, children[1], own) == ["scheduled"] * 2
    assert steps(mq, parent) == [("gather", "a", "abandoned", None)]
    with pytest.raises(mqlite.LockLost):
        running.complete()
    mq.cancel_job(other)
    assert states(mq, children[1]) == ["canceled"]


def test_a_child_that_would_wait_for_its_parent_is_refused(mq: MQ) -> None:
    parent = mq.enqueue("q", group_id="g", unique="u")
    ask(mq, Gather, one(mq, "q"), name="a", jobs=[job("q")])
    child = one(mq, "q")
    for options in ({"group_id": "g"}, {"unique": "u"}, {"after": parent}, {"id": child.job_id}):
        with pytest.raises(mqlite.InvalidArgument, match="would wait forever"):
            ask(mq, Gather, child, name="a", jobs=[job("kids"), job("q", **options)])
    assert (len(mq.list_jobs()), mq.list_steps(child.job_id)) == (2, [])


def test_a_debounced_call_replaces_a_parked_job_instead_of_its_arguments(
    world: World, mq: MQ
) -> None:
    first = mq.enqueue("q", "old", unique="u", debounce="1s")
    world.later(SECOND)
    ask(mq, Park, one(mq, "q"), kind="wait", name="go")
    second = mq.enqueue("q", "new", unique="u", debounce="1s")
    assert states(mq, first, second) == ["canceled", "scheduled"]


def test_large_steps_are_read_in_pages(mq: MQ) -> None:
    large = mq.enqueue("q")
    message = one(mq, "q")
    for n in range(40):
        ask(mq, SaveCheckpoint, message, kind="step", name=str(n), value="x" * 60_000)
    assert 0 < len(mq.do(ListSteps(id=large.id)).steps) < 40
    assert [step.name for step in mq.list_steps(large)] == [*map(str, range(40))]
    with pytest.raises(mqlite.MessageTooLarge):
        ask(mq, SaveCheckpoint, message, name="n", value="x" * 2**20)


def test_a_plain_message_has_no_steps(mq: MQ) -> None:
    mq.send("q", "plain")
    message = one(mq, "q")
    for kind in (SaveCheckpoint, Park):
        with pytest.raises(mqlite.InvalidArgument, match="is no job"):
            ask(mq, kind, message, name="n")


def history(mq, message, **fields):
    return mq.do(ReadHistory(*message.lease, **fields))


@pytest.mark.parametrize("keep_arguments", [True, False])
def test_errors_of_steps_need_the_lease_and_last_as_long_as_arguments(world, mq, keep_arguments):
    mq.enqueue("q", id="j", keep_arguments=keep_arguments)
    message = one(mq, "q")
    ask(mq, SaveStepErrors, message, errors={0: "a", 1: "b"})
    ask(mq, SaveStepErrors, message, errors={0: None, 1: "c"})
    assert [(each.index, each.value) for each in history(mq, message).errors] == [(1, "c")]
    assert mq.do(ListSteps(id="j", after=-99)).steps == []
    with pytest.raises(mqlite.InvalidArgument, match="index"):
        ask(mq, SaveStepErrors, message, errors={10_000: "a"})
    message.release()
    with pytest.raises(mqlite.LockLost):
        history(mq, message)
    with pytest.raises(mqlite.LockLost):
        ask(mq, SaveStepErrors, message, errors={1: None})
    one(mq, "q").complete(result=1)
    assert len(world.rows("SELECT id FROM mqlite_checkpoints")) == keep_arguments
    world.later(2 * DAY)
    assert world.rows("SELECT id FROM mqlite_checkpoints") == []


def test_a_worker_cannot_store_a_record_that_no_task_would(mq):
    mq.enqueue("q", id="j")
    message = one(mq, "q")
    child = {"id": "c", "queue": "q", "seq_number": 1, "state": "failed"}
    for fields in (
        {"kind": "signal", "value": "yes"},
        {"kind": "gather", "value": child},
        {"kind": "wait", "value": "many"},
        {"kind": "step", "fatal": True},
        {"kind": "error"},
    ):
        with pytest.raises(mqlite.InvalidArgument, match=fields["kind"]):
            ask(mq, SaveCheckpoint, message, name="a", **fields)
    with pytest.raises(mqlite.MessageTooLarge, match="checkpoint 'a' is"):
        ask(mq, SaveCheckpoint, message, name="a", value="x" * 2**20)
    with pytest.raises(mqlite.MessageTooLarge, match="signal"):
        mq.do(SignalJob("j", "a", "x" * 2**20))
    assert steps(mq, "j") == []


def test_a_page_of_history_has_only_whole_gathers(mq):
    mq.enqueue("q", id="j")
    for name, size in (("a", 2), ("b", 1), ("c", 36)):
        ask(
            mq,
            Gather,
            one(mq, "q"),
            name=name,
            jobs=[job("kids", id=f"{name}{n}") for n in range(size)],
        )
        for child in mq.receive("kids", max_messages=size):
            child.complete(result="x" * 65_000)
    message = one(mq, "q")
    a, b, c = (step.number for step in history(mq, message).steps)
    page = history(mq, message, from_gather=a).children
    assert {key: [each.id for each in page[key]] for key in page} == {a: ["a0", "a1"], b: ["b0"]}
    assert history(mq, message, from_gather=c).children == {}


def test_signals_are_limited_although_they_are_not_always_counted(world, mq, monkeypatch):
    monkeypatch.setattr("mqlite.engine.jobs.job_signals.MAX_STEPS", 11)
    monkeypatch.setattr("mqlite.engine.jobs.job_signals._SIGNALS_PER_RECOUNT", 3)
    mq.enqueue("q", id="j")
    for number in range(11):
        mq.signal_job("j", str(number))
    with pytest.raises(mqlite.MessageTooLarge, match="11 signals"):
        mq.signal_job("j", "more")
    assert len(mq.list_steps("j")) == 11


@pytest.mark.parametrize("after_ms", [0, HOUR])
def test_a_signal_names_another_one_that_the_job_waits_for(mq: MQ, caplog, after_ms) -> None:
    task = f"review-{uuid4()}"  # A process gives the hint once for each task.
    for id_ in "jk":
        mq.enqueue("q", id=id_, subject=task)
        mq.signal_job(id_, "early")
        ask(mq, Park, one(mq, "q"), kind="wait", name="approved", after_ms=after_ms)
        assert mq.signal_job(id_, "approve", 1).awaited_signal == "approved"
    assert ("signal", "approve", "completed", 1) in steps(mq, "j")
    woken = mq.signal_job("j", "approved")
    assert (woken.state, woken.awaited_signal) == ("queued", "")
    assert [each.getMessage() for each in caplog.records if each.name == "mqlite.hints"] == [
        "the signal 'approve' is stored, but job 'j' waits for the signal 'approved'; send that"
        " one to let it continue"
    ]
