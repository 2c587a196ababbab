"""A bulk action within the bounds of its dry run changes only what that has counted."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

import mqlite
from mqlite import MQ, InvalidArgument
from mqlite.engine.activity import bulk_actions
from mqlite.requests.bulk import BulkStep
from mqlite.requests.resumable import Gather
from mqlite.types.activity import CONTENT_REMAINS_WARNING, BulkProgress


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_actions, "PAGE_SIZE", 2)


def run_from(mq: MQ, request: BulkStep, cursor: str = "") -> list[BulkProgress]:
    steps = [mq.do(replace(request, cursor=cursor))]
    while steps[-1].cursor:
        steps.append(mq.do(replace(request, cursor=steps[-1].cursor)))
    return steps


def count(mq: MQ, request: BulkStep) -> tuple[int, list[str]]:
    steps = run_from(mq, replace(request, dry_run=True))
    return sum(step.count for step in steps), [step.bound for step in steps if step.bound]


def run(mq: MQ, request: BulkStep, bounds: list[str]) -> list[BulkProgress]:
    return [step for bound in bounds for step in run_from(mq, request, bound)]


def states(mq: MQ) -> dict[str, str]:
    return {job.id: job.state for job in mq.list_jobs()}


@pytest.mark.parametrize("action", ["retry", "delete"])
def test_what_fails_after_the_count_is_left(mq: MQ, action: str) -> None:
    mq.create_queue("q")
    for id_ in "abcdefg":
        mq.enqueue("q", id=id_)
    slow = {each.job_id: each for each in mq.receive("q", max_messages=7)}
    for id_ in "acdfg":
        slow.pop(id_).reject()
    request = BulkStep(action=action, queue="q", states=["failed"])
    number, bounds = count(mq, request)
    mq.enqueue("q", id="new")
    for message in [*slow.values(), *mq.receive("q")]:
        message.reject()
    assert sum(step.count for step in run(mq, request, bounds)) == number == 5
    assert {id_ for id_, state in states(mq).items() if state == "failed"} == {"b", "e", "new"}


@pytest.mark.parametrize("action", ["cancel", "delete", "update"])
def test_a_job_must_match_at_the_count_and_at_the_run(mq: MQ, action: str) -> None:
    mq.create_queue("q")
    mq.enqueue("q", id="first")
    mq.enqueue("q", id="released", after=["first"])
    mq.enqueue("q", id="waiting")
    request = BulkStep(action=action, queue="q", states=["queued"])
    request.priority = 5 if action == "update" else None
    number, bounds = count(mq, request)
    mq.receive("q")[0].complete()
    assert (number, sum(step.count for step in run(mq, request, bounds))) == (2, 1)
    untouched = [each.job_id for each in mq.peek("q", state="active") if not each.priority]
    assert untouched == ["released"]


@pytest.mark.parametrize("action", ["retry", "delete"])
def test_plain_messages_are_changed_as_counted(mq: MQ, action: str) -> None:
    mq.create_queue("q")
    mq.send_batch("q", ["slow", "a", "other", "b", "c"])
    slow, *others = mq.receive("q", max_messages=5)
    for message in others:
        message.reject("Other" if message.text == "other" else "Broken")
    request = BulkStep(action=action, queue="q", error="Broken")
    number, bounds = count(mq, request)
    slow.reject("Broken")
    assert sum(step.count for step in run(mq, request, bounds)) == number == 3
    assert [each.text for each in mq.peek("q", state="dead_lettered")] == ["slow", "other"]


def test_a_chain_that_spans_pages_is_deleted_as_counted(mq: MQ) -> None:
    mq.create_queue("q")
    for number in range(5):
        mq.enqueue("q", id=f"step{number}", after=[f"step{number - 1}"] if number else [])
        mq.enqueue("q", id=f"other{number}")
    request = BulkStep(action="delete", queue="q")
    number, bounds = count(mq, request)
    assert sum(step.count for step in run(mq, request, bounds)) == number == 10
    assert states(mq) == {}


def test_a_waiting_parent_leads_only_to_its_counted_children(mq: MQ) -> None:
    mq.create_queue("q")
    mq.enqueue("q", id="parent", subject="book")
    [parent] = mq.receive("q")
    jobs = [mqlite.job("q", id=id_, subject="page") for id_ in "abc"]
    lease = {"queue": "q", "seq_number": parent.seq_number, "lock_token": parent.lock_token}
    mq.do(Gather(**lease, name="pages", jobs=jobs))
    first, second, _ = mq.receive("q", max_messages=3)
    first.reject()
    request = BulkStep(action="retry", task="book", restore=True)
    number, bounds = count(mq, request)
    second.reject()
    assert sum(step.count for step in run(mq, request, bounds)) == number == 1
    assert [states(mq)[id_] for id_ in "ab"] == ["queued", "failed"]


def test_a_relative_period_does_not_move_after_the_count(mq: MQ, clock: mqlite.ManualClock) -> None:
    mq.create_queue("q")
    mq.enqueue("q", id="a")
    mq.receive("q")[0].reject()
    request = BulkStep(action="retry", queue="q", since_ago_ms=1000)
    _, bounds = count(mq, request)
    clock.advance(5000)
    run(mq, request, bounds)
    assert states(mq) == {"a": "queued"}


def test_only_the_last_bound_reports_the_copies_that_remain(mq: MQ) -> None:
    mq.create_queue("q", retain_completed="1d")
    for _ in range(6):
        mq.send("q", "x", properties={"tenant": "a"})
    mq.receive("q")[0].complete()
    request = BulkStep(action="delete", queue="q", properties={"tenant": "a"})
    *earlier, last = run(mq, request, count(mq, request)[1])
    assert ({step.warning for step in earlier}, last.warning) == ({""}, CONTENT_REMAINS_WARNING)
    assert mq.stats("q").total == 0


@pytest.mark.parametrize("options", [{}, {"queue": "events"}, {"erase": True}])
def test_a_delete_that_includes_a_history_refuses_a_bound(mq: MQ, options) -> None:
    mq.create_topic("events", retain="1d")
    mq.subscribe("events", "q")
    mq.publish("events", "x", properties={"tenant": "a"})
    request = BulkStep(action="delete", properties={"tenant": "a"}, **options)
    _, bounds = count(mq, request)
    with pytest.raises(InvalidArgument, match="a bound cannot cover"):
        run(mq, request, bounds)
    assert mq.stats("q").active == 1
