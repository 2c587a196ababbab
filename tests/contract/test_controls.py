"""Paused tasks, overridden limits and updated jobs."""

import json
import logging

import pytest

import mqlite
from contract.looks import HOUR, SECOND, one
from contract.test_steps import ask
from mqlite.engine.state.jobs import held_jobs
from mqlite.requests.activity import HasWork
from mqlite.requests.controls import PauseOwnLimit
from mqlite.requests.resumable import Park, SaveCheckpoint

ONE, THREE = (mqlite.limit("api", concurrency=number) for number in (1, 3))


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q", lock_duration="10h")


def add(mq, ids, **options):
    return mq.enqueue_batch(mqlite.job("q", id=id_, **options) for id_ in ids)


def taken(mq):
    return "".join(message.job_id for message in mq.receive("q", max_messages=20))


def test_a_pause_holds_present_and_future_jobs_in_order(world, mq, monkeypatch):
    monkeypatch.setattr(held_jobs, "CHUNK_ROWS", 2)
    add(mq, "abcd", subject="t")
    running = one(mq, "q")
    mq.pause_task("t")
    new = [*add(mq, "e", subject="t"), *add(mq, "fg", subject="t")]
    assert {(job.state, job.paused) for job in new} == {("deferred", "task")}
    add(mq, "h", subject="t", delay=1)
    add(mq, "x", subject="other")
    running.release()
    world.later(SECOND)
    one(mq, "q").complete()
    assert mq.get_job("x").finished
    assert not mq.receive_deferred("q", [job.seq_number for job in new])
    assert not mq.do(HasWork(queues=["q"]))
    mq.cancel_job("c")
    assert [(task.name, task.held) for task in mq.list_paused_tasks()] == [("t", 7)]
    mq.resume_task("t")
    assert (taken(mq), mq.list_paused_tasks(), mq.get_job("a").attempts) == ("abdefgh", [], 1)


def test_held_jobs_leave_their_slots_to_other_tasks(mq):
    add(mq, "ab", subject="t", limit=ONE)
    add(mq, "x", limit=ONE)
    mq.pause_task("t")
    other = one(mq, "q")
    mq.resume_task("t")
    assert (other.job_id, taken(mq)) == ("x", "")
    other.complete()
    assert taken(mq) == "a"


def test_an_override_applies_to_the_backlog_until_it_is_reset(world, mq):
    add(mq, "abcdefgh", limit=THREE)
    mq.set_limit("api", rate=1, per="1h")
    one(mq, "q").complete()
    world.later(HOUR - SECOND)
    assert taken(mq) == ""
    world.later(SECOND)
    assert taken(mq) == "b"
    [limit] = mq.list_limits()
    assert (limit.concurrency, limit.override.rate, limit.running, limit.waiting) == (3, 1, 1, 6)
    mq.reset_limit("api")
    assert taken(mq) == "cd"
    mq.set_limit("api", concurrency=5)
    assert taken(mq) == "ef"


def test_a_job_pauses_its_key_for_an_hour_at_most_and_shortens_no_pause(world, mq):
    add(mq, "ab", limit=THREE)
    [first] = mq.receive("q")
    ask(mq, PauseOwnLimit, first, pause_ms=5 * HOUR)
    mq.set_limit("api", paused="1s")
    world.later(HOUR - SECOND)
    assert (taken(mq), mq.get_job("b").paused) == ("", "limit")
    world.later(SECOND)
    one(mq, "q").complete()
    assert mq.list_limits()[0].override is None
    mq.set_limit("api", rate=9)
    ask(mq, PauseOwnLimit, first, pause_ms=SECOND)
    assert mq.list_limits()[0].override.changed_by != "job a"
    mq.set_limit("api", paused=True)
    ask(mq, PauseOwnLimit, first, pause_ms=SECOND)
    first.release()
    world.later(HOUR)
    assert (taken(mq), mq.do(HasWork(queues=["q"]))) == ("", False)
    with pytest.raises(mqlite.LockLost):
        ask(mq, PauseOwnLimit, first, pause_ms=SECOND)
    mq.set_limit("api", paused=False)
    assert taken(mq) == "a"


def test_an_updated_job_keeps_its_steps_signals_and_dependents(world, mq, caplog):
    caplog.set_level(logging.INFO, "mqlite.operator")
    mq.enqueue("q", json={"kwargs": {"a": "x" * 2000, "b": 2, "c": 3}}, id="j")
    add(mq, "k", after="j")
    message = one(mq, "q")
    ask(mq, SaveCheckpoint, message, kind="step", name="split", value=1)
    mq.signal_job("j", "approved")
    message.reject()
    job = mq.update_job("j", kwargs={"a": "private"}, unset=["c"], priority=0)
    assert (job.state, job.kept_steps, job.kept_signals) == ("failed", ["split"], ["approved"])
    assert json.loads(job.arguments) == {"kwargs": {"a": "private", "b": 2}}
    assert job.updated_by in caplog.text.partition("priority=0 by=")[2] != ""
    assert "private" not in caplog.text
    mq.retry_job("j")
    assert mq.update_job("j", at="1h").state == "scheduled"
    assert mq.update_job("k", at=0).state == "blocked"
    world.later(HOUR)
    message = one(mq, "q")
    assert message.text == job.arguments
    message.complete()
    assert taken(mq) == "k"


def test_a_refused_change_names_its_cause(mq):
    add(mq, "wr")
    ask(mq, Park, mq.receive("q", max_messages=2)[0], kind="wait", name="approved")
    add(mq, "u", unique="u")
    mq.enqueue("q", "text", id="t")
    for call, target, changes, cause in (
        (mq.update_job, "r", {"priority": 1}, "is running"),
        (mq.update_job, "w", {"at": 0, "kwargs": {"a": 1}}, "waits in 'approved'"),
        (mq.update_job, "u", {"kwargs": {"a": 1}}, "unique key"),
        (mq.update_job, "t", {"kwargs": {"a": 1}}, "not a task's call"),
        (mq.update_job, "t", {}, "at least one"),
        (mq.set_limit, "api", {}, "at least one"),
        (mq.set_limit, "api", {"concurrency": 0}, "concurrency"),
        (mq.set_limit, "api", {"per": 1}, "period of rate"),
        (mq.pause_task, "", {}, "name"),
    ):
        with pytest.raises(mqlite.InvalidArgument, match=cause):
            call(target, **changes)
    assert (mq.get_job("w").arguments, mq.list_limits()) == ("", [])


def test_a_bulk_update_moves_a_tenant_to_the_back(mq):
    add(mq, "abcd", limit=THREE, properties={"tenant": "big"})
    add(mq, "xy", limit=THREE)
    mq.receive("q")
    for dry_run in True, False:
        assert mq.update_matching(priority=-1, properties={"tenant": "big"}, dry_run=dry_run) == 3
    assert taken(mq) == "xy"
    assert mq.get_job("d").updated_by


@pytest.mark.parametrize("field", ["concurrency", "rate"])
def test_a_released_job_does_not_restart_above_a_limit_that_was_reset(world, mq, field):
    add(mq, "abc", limit=mqlite.limit("api", **{field: 1}))
    mq.set_limit("api", **{field: 3})
    first, *others = mq.receive("q", max_messages=3)
    mq.set_limit("api", **{field: 4})
    mq.reset_limit("api")
    for message in others:
        message.release()
    assert taken(mq) == ""
    first.complete()
    world.later(HOUR)
    assert taken(mq) == "b"
