"""Failure groups, searching jobs, and bulk actions on what matches."""

from __future__ import annotations

from itertools import count

import pytest

import mqlite
from mqlite import MQ, AttemptReport, InvalidArgument, ManualClock, NotFound
from mqlite.engine.activity import bulk_actions, failure_groups
from mqlite.engine.jobs import job_search
from mqlite.requests.bulk import BulkStep
from mqlite.types.jobs import JOB_STATES


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_actions, "PAGE_SIZE", 2)
    monkeypatch.setattr(failure_groups, "ROWS_PER_READ", 2)


def fail(mq: MQ, queue: str, number: int, task: str, error: str, location: str = "") -> list[str]:
    jobs = mq.enqueue_batch([mqlite.job(queue, "x", subject=task) for _ in range(number)])
    report = AttemptReport(error_type=error.split(":")[0], location=location) if location else None
    for message in mq.receive(queue, max_messages=number):
        message.abandon(error=error, attempt=report)
    return [job.id for job in jobs]


@pytest.fixture
def failing(mq: MQ, clock: ManualClock) -> None:
    mq.create_queue("mail", max_delivery_count=1)
    mq.create_queue("later", retry_initial_delay="1h")
    fail(mq, "mail", 3, "send", "KeyError: 'a'", "a.py:1 in f")
    clock.advance(1000)
    fail(mq, "mail", 2, "send", "KeyError: 'b'", "a.py:1 in f")
    fail(mq, "mail", 4, "send", "KeyError: 'a'", "a.py:9 in g")
    fail(mq, "mail", 1, "bill", "KeyError: 'a'", "a.py:1 in f")
    fail(mq, "later", 3, "sync", "SMTP is down")


def test_groups_beyond_the_listed_ones_are_summed_up(mq, failing, monkeypatch):
    monkeypatch.setattr(failure_groups, "MAX_LISTED_GROUPS", 2)
    *first, rest = mq.failure_groups()
    assert [group.count for group in first] == [5, 4]
    assert (rest.id, rest.queue, rest.task) == ("", "(other)", "(other)")
    assert (rest.dead, rest.retrying) == (1, 3)
    assert mq.failure_groups("mail")[-1].queue == "mail"


def test_failures_are_grouped_by_task_type_and_location(mq, clock, failing, small_steps):
    groups = mq.failure_groups()
    assert [(g.task, g.error_type, g.location, g.dead, g.retrying) for g in groups] == [
        ("send", "KeyError", "a.py:1 in f", 5, 0),
        ("send", "KeyError", "a.py:9 in g", 4, 0),
        ("sync", "SMTP is down", "", 0, 3),
        ("bill", "KeyError", "a.py:1 in f", 1, 0),
    ]
    first = groups[0]
    assert (first.first_at_ms, first.last_at_ms) == (clock.now() - 1000, clock.now())
    assert first.error == mq.get_job(first.job_id).error == "KeyError: 'b'"
    assert [len(mq.peek(g.queue, failure_group=g.id)) for g in groups] == [5, 4, 3, 1]
    assert mq.failure_groups("mail", task="bill") == groups[3:]
    with pytest.raises(NotFound):
        mq.failure_groups("nope")


def test_failures_without_a_report_are_grouped_by_their_text(mq: MQ):
    mq.create_queue("q", max_delivery_count=1)
    mq.send_batch("q", ["x"] * 6)
    messages = mq.receive("q", max_messages=6)
    errors = "order 17 is late", "order 4 is late", "a.BadError: 1"
    for message, error in zip(messages[:3], errors, strict=True):
        message.abandon(error=error)
    messages[3].reject("Invalid", "one")
    messages[4].reject("Invalid", "two")
    messages[5].abandon()
    assert {group.error_type: group.dead for group in mq.failure_groups()} == {
        "order # is late": 2,
        "a.BadError": 1,
        "Invalid": 2,
        "MaxDeliveryCountExceeded": 1,
    }


def test_a_rejection_keeps_its_location_while_time_passes(mq: MQ, clock, monkeypatch):
    mq.create_queue("q", lock_duration="1h")
    mq.enqueue("q")
    [message] = mq.receive("q")
    monkeypatch.setattr(clock, "now", count(clock.now()).__next__)
    message.reject("Bad", attempt=AttemptReport(error_type="KeyError", location="a.py:1 in f"))
    assert [(g.error_type, g.location) for g in mq.failure_groups()] == [
        ("KeyError", "a.py:1 in f")
    ]
    assert len(mq.attempts(message.job_id)) == 1


def test_retrying_a_group_leaves_the_others(mq: MQ, failing, small_steps):
    group, *others = mq.failure_groups()
    assert mq.retry_matching(group=group, dry_run=True) == 5
    assert mq.stats("mail").active == 0
    steps = []
    assert mq.retry_matching(group=group.id, progress=steps.append) == 5
    assert [step.count for step in steps][:3] == [2, 4, 5]
    assert steps[-1].cursor == ""
    assert mq.failure_groups() == others
    assert len(mq.list_jobs(state="queued")) == 5


def test_a_retry_does_not_start_what_has_not_failed(mq: MQ, failing):
    planned = mq.enqueue("later", "x", subject="sync", delay="1d")
    assert mq.retry_matching(task="sync") == 3
    assert mq.get_job(planned).state == "scheduled"
    assert mq.stats("later").active == 3


def test_a_bulk_action_skips_messages_that_arrive_while_it_runs(mq: MQ, failing, small_steps):
    step, deleted = BulkStep(action="delete", queue="mail"), 0
    while not deleted or step.cursor:
        done = mq.do(step)
        step.cursor, deleted = done.cursor, deleted + done.count
        fail(mq, "mail", 2, "send", "KeyError: 'a'")
    assert deleted == 10


def test_cancel_takes_unfinished_jobs_with_their_dependents(mq: MQ, failing):
    waiting = mq.list_jobs("later")[0]
    follower = mq.enqueue("mail", "x", after=waiting)
    assert mq.cancel_matching(error="smtp IS") == 3
    assert mq.get_job(follower).state == "canceled"
    assert mq.cancel_matching(queue="mail") == 0
    assert mq.attempts(waiting)[0].error == "SMTP is down"


def test_delete_takes_messages_with_their_jobs(mq: MQ, failing):
    assert mq.delete_matching(state="failed", error="'a'", task="send") == 7
    assert sorted(job.subject for job in mq.list_jobs(state="failed")) == ["bill", "send", "send"]
    assert mq.stats("mail").dead_lettered == 3


@pytest.mark.parametrize("state", ["", *JOB_STATES])
def test_an_action_applies_to_the_jobs_that_are_listed(mq: MQ, state: str, small_steps):
    mq.create_queue("q")
    for task in ("a", "b"):
        mq.enqueue_batch([mqlite.job("q", "x", subject=task) for _ in range(8)])
        messages = mq.receive("q", max_messages=8)
        mq.complete_batch("q", messages[:3])
        messages[3].reject()
        messages[4].reject()
        mq.purge("q", [messages[4].seq_number])
        messages[5].defer()
        messages[6].defer()
        mq.cancel_job(messages[6].job_id)
    later = mq.enqueue("q", "x", subject="b", delay="1h")
    for task in ("a", "b"):
        mq.enqueue("q", "x", subject=task, delay="1h")
        mq.enqueue("q", "x", subject=task, after=later)
        for _ in range(2):
            mq.enqueue("q", "x", subject=task, limit=mqlite.limit(task, concurrency=1))
        mq.send("q", "plain", subject=task)
    before = {job.id for job in mq.list_jobs()}
    listed = {job.id for job in mq.find_jobs(task="a", state=state or None).jobs}
    wanted = {"task": "a", "state": [state] if state else [], "jobs_only": True}
    assert mq.delete_matching(**wanted, dry_run=True) == len(listed) > 0
    assert mq.delete_matching(**wanted) == len(listed)
    assert {job.id for job in mq.list_jobs()} == before - listed
    assert sum(not message.job_id for message in mq.peek("q")) == 2


def test_an_action_applies_to_the_messages_that_a_search_finds(mq: MQ):
    mq.create_queue("q")
    for number in range(6):
        mq.send("q", json={"n": number}, properties={"odd": str(number % 2)})
    assert mq.cancel_matching(queue="q", properties={"odd": "1"}, expr="body_json.n > 1") == 2
    assert [message.json()["n"] for message in mq.peek("q")] == [0, 1, 2, 4]
    first, _ = mq.enqueue_batch(mqlite.chain(mqlite.job("q"), mqlite.job("q")))
    other = mq.enqueue("q")
    assert mq.cancel_matching(workflow=first) == 2
    assert mq.get_job(other).state == "queued"


def test_a_large_workflow_does_not_select_other_jobs(mq: MQ):
    mq.create_queue("q")
    mq.create_queue("other")
    first = mq.enqueue("q", id="first")
    mq.enqueue_batch([mqlite.job("q", after=first) for _ in range(600)])
    unrelated = mq.enqueue("other")
    mq.receive("other")[0].complete()
    assert mq.delete_matching(workflow=first, state="completed") == 0
    assert mq.get_job(unrelated).state == "completed"
    assert mq.list_jobs("other", workflow=first) == []
    assert mq.list_jobs(workflow=first, state="completed") == []


@pytest.mark.parametrize("state", ["queued", "running"])
def test_a_listing_of_a_workflow_by_state_has_no_other_jobs(mq: MQ, state: str):
    mq.create_queue("q")
    first = mq.enqueue("q", id="first")
    mq.enqueue("q", after=first)
    mq.enqueue("q", id="unrelated")
    if state == "running":
        mq.receive("q", max_messages=2)
    assert [job.id for job in mq.list_jobs(workflow=first, state=state)] == ["first"]
    assert mq.list_jobs(workflow="unknown", state=state) == []


@pytest.mark.parametrize("completed", [False, True])
@pytest.mark.parametrize("named", ["1", "5"])
def test_deleting_a_workflow_continues_after_the_job_that_names_it(
    mq: MQ, small_steps, completed: bool, named: str
):
    mq.create_queue("start")
    mq.create_queue("q")
    first = mq.enqueue("start", id="first")
    mq.enqueue_batch([mqlite.job("q", id=id_, after=first) for id_ in "12345"])
    mq.enqueue("q", id="unrelated")
    mq.receive("start")[0].complete()
    if completed:
        mq.complete_batch("q", mq.receive("q", max_messages=9))
    assert mq.delete_matching(queue="q", workflow=named, jobs_only=True) == 5
    assert [job.id for job in mq.list_jobs()] == ["unrelated", "first"]


@pytest.mark.parametrize("filters", [{"workflow": "second"}, {"queue": "q", "jobs_only": True}])
def test_a_delete_includes_the_matching_jobs_that_it_cancels(mq: MQ, small_steps, filters):
    mq.create_queue("start")
    mq.create_queue("q")
    first = mq.enqueue("start", id="first")
    mq.receive("start")[0].complete()
    mq.cancel_job(mq.enqueue("start", id="unrelated"))
    second = mq.enqueue("q", id="second", after=first)
    mq.enqueue_batch([mqlite.job("q", after=second) for _ in range(5)])
    kept = ["unrelated"] if "workflow" in filters else ["unrelated", "first"]
    assert mq.delete_matching(**filters, dry_run=True) == 8 - len(kept)
    assert mq.delete_matching(**filters) == 8 - len(kept)
    assert [job.id for job in mq.list_jobs()] == kept


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({}, "delete needs a filter"),
        ({"queue": "mail", "expr": " "}, "expr must not be empty"),
        ({"queue": "mail", "task": ""}, "task must not be empty"),
        ({"state": "broken"}, "state must be one of"),
        ({"tsak": "a"}, "tsak"),
        ({"queue": "mail", "expr": "1 +"}, "."),
    ],
)
def test_a_bad_filter_changes_nothing(mq: MQ, failing, options, problem):
    with pytest.raises(InvalidArgument, match=problem):
        mq.delete_matching(**options)
    assert len(mq.list_jobs()) == 13


def test_a_search_of_jobs_is_bounded_and_continues(mq: MQ, monkeypatch):
    monkeypatch.setattr(job_search, "MAX_EXAMINED_JOBS", 5)
    mq.create_queue("q")
    rare = mq.enqueue("q", "x", subject="rare")
    mq.receive("q")[0].abandon("1h", error="rare")
    mq.enqueue_batch([mqlite.job("q", "x") for _ in range(30)])
    page = mq.find_jobs(error="rare", limit=1)
    assert (page.jobs, page.examined) == ([], 10)
    while not page.jobs:
        page = mq.find_jobs(error="rare", limit=1, before_seq=page.next_before_seq)
    assert page.jobs == [mq.get_job(rare)] == mq.list_jobs(state="scheduled", limit=1)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"action": "cancel", "restore": True}, "restore is an option of retry, not of cancel"),
        ({"action": "retry", "reason": "why"}, "reason is an option of cancel, not of retry"),
        ({"action": "delete", "priority": 1}, "no other action takes one"),
        ({"action": "update"}, "update needs a priority"),
    ],
)
def test_a_bulk_action_accepts_only_its_own_options(mq: MQ, options, error):
    mq.create_queue("q")
    with pytest.raises(InvalidArgument, match=error):
        mq.do(BulkStep(queue="q", **options))
