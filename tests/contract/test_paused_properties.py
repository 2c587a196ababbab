"""Holding the jobs that have a property, such as those of one tenant."""

import uuid

import pytest

import mqlite
from contract.looks import SECOND, one
from contract.test_controls import ONE, add, taken
from contract.test_steps import ask
from mqlite.engine.state.jobs import held_jobs
from mqlite.requests.activity import HasWork
from mqlite.requests.resumable import Park

ACME, OTHER = {"tenant": "acme"}, {"tenant": "other"}


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q", lock_duration="10h")


def held(mq):
    properties = {each.value: each.held for each in mq.list_paused_properties()}
    return properties | {each.name: each.held for each in mq.list_paused_tasks()}


def test_a_pause_holds_present_and_future_jobs_in_order(world, mq, monkeypatch):
    monkeypatch.setattr(held_jobs, "CHUNK_ROWS", 2)
    add(mq, "abc", subject="t", properties=ACME | {"user": "ann"})
    add(mq, "d", subject="u", properties=ACME, keep_arguments=False)
    running = one(mq, "q")
    mq.pause_property("tenant", "acme")
    assert held(mq) == {"acme": 3}
    new = [*add(mq, "e", subject="t", properties=ACME), *add(mq, "f", properties=ACME)]
    new += add(mq, "gi", properties=ACME)
    mq.cancel_job("i")
    assert {(job.state, job.paused) for job in new} == {("deferred", "property")}
    add(mq, "h", properties=ACME, delay=1)
    add(mq, "x", subject="t", properties=OTHER | {"owner": "acme"})
    mq.send("q", "no job", properties=ACME)
    running.release()
    world.later(SECOND)
    others = mq.receive("q", max_messages=20)
    assert {message.job_id for message in others} == {"x", ""}
    for message in others:
        message.complete()
    assert not mq.receive_deferred("q", [job.seq_number for job in new])
    assert not mq.do(HasWork(queues=["q"]))
    mq.cancel_job("c")
    assert held(mq) == {"acme": 7}
    assert {job.paused for job in mq.list_jobs(state="deferred")} == {"property"}
    mq.resume_property("tenant", "acme")
    assert (taken(mq), held(mq), mq.get_job("a").attempts) == ("abdefgh", {}, 1)


@pytest.mark.parametrize("order", ["tar", "rta", "art"])
def test_a_job_waits_for_all_its_pauses_and_each_counts_it(mq, order):
    pauses = {
        "t": (mq.pause_task, mq.resume_task, ["t"]),
        "a": (mq.pause_property, mq.resume_property, ["tenant", "a"]),
        "r": (mq.pause_property, mq.resume_property, ["region", "r"]),
    }
    options = {"subject": "t", "properties": {"tenant": "a", "region": "r"}}
    add(mq, "j", **options)
    for pause, _, arguments in pauses.values():
        pause(*arguments)
    add(mq, "k", **options)
    assert mq.get_job("k").paused == "task"
    for place, name in enumerate(order):
        assert (held(mq), mq.get_job("j").state) == (dict.fromkeys(order[place:], 2), "deferred")
        _, resume, arguments = pauses[name]
        resume(*arguments)
    assert taken(mq) == "jk"


def test_held_jobs_use_no_slot_and_no_rate(mq):
    hourly = mqlite.limit("hourly", rate=1, per="1h")
    add(mq, "ab", properties=ACME, limit=ONE)
    add(mq, "c", properties=ACME, limit=hourly)
    add(mq, "x", limit=ONE)
    mq.pause_property("tenant", "acme")
    add(mq, "d", properties=ACME, limit=hourly)
    other = one(mq, "q")
    mq.resume_property("tenant", "acme")
    assert (other.job_id, taken(mq)) == ("x", "c")
    other.complete()
    assert taken(mq) == "a"


def test_jobs_are_held_when_they_retry_wake_up_or_are_redriven(mq):
    mq.create_queue("elsewhere")
    add(mq, "rwfm", properties=ACME)
    add(mq, "p")
    add(mq, "n", properties=ACME, after="p")
    retried, waiting, failed, moved, predecessor = mq.receive("q", max_messages=5)
    ask(mq, Park, waiting, kind="wait", name="approved")
    mq.pause_property("tenant", "acme")
    moved.reject()
    mq.redrive("q", target="elsewhere")
    failed.reject()
    mq.retry_job("f")
    retried.abandon()
    mq.signal_job("w", "approved")
    predecessor.complete()
    assert (taken(mq), mq.receive("elsewhere"), held(mq)) == ("", [], {"acme": 5})
    mq.resume_property("tenant", "acme")
    assert (sorted(taken(mq)), one(mq, "elsewhere").job_id) == ([*"fnrw"], "m")


def test_a_pause_and_its_end_leave_a_job_that_its_handler_has_deferred(mq):
    [job] = add(mq, "a", properties=ACME)
    one(mq, "q").defer()
    mq.pause_property("tenant", "acme")
    assert held(mq) == {"acme": 0}
    mq.resume_property("tenant", "acme")
    assert (taken(mq), len(mq.receive_deferred("q", [job.seq_number]))) == ("", 1)


def test_a_debounced_job_obeys_the_pause_of_its_latest_properties(world, mq):
    mq.pause_property("tenant", "acme")
    for job_id, properties, state in ("a", ACME, "deferred"), ("b", OTHER, "queued"):
        add(mq, job_id, properties=properties, unique="key", debounce=1)
        world.later(SECOND)
        assert mq.get_job("a").state == state
    one(mq, "q").defer()
    assert held(mq) == {"acme": 0}
    mq.resume_property("tenant", "acme")
    assert (taken(mq), len(mq.receive_deferred("q", [mq.get_job("a").seq_number]))) == ("", 1)


@pytest.mark.parametrize("value", [42, uuid.UUID(int=7), "", "é\x00'\"%"], ids=ascii)
def test_any_value_of_a_job_can_be_paused_twice(mq, value):
    add(mq, "a", properties={"tenant": value})
    for _ in range(2):
        mq.pause_property("tenant", value)
    [paused] = mq.list_paused_properties()
    assert (paused.name, paused.value, paused.held, taken(mq)) == ("tenant", str(value), 1, "")
    mq.resume_property("tenant", str(value))
    assert taken(mq) == "a"


def test_a_refusal_names_its_cause(mq):
    for call in mq.pause_property, mq.resume_property:
        for name, value, cause in (
            ("", "acme", "name must not be empty"),
            (None, "acme", "name must be text"),
            ("tenant", None, "value must be text"),
            ("tenant", "x" * 1025, "at most 1024 characters"),
            ("traceparent", "x", "trace header"),
            ("mqlite.parent", "x", "belongs to mqlite"),
        ):
            with pytest.raises(mqlite.InvalidArgument, match=cause):
                call(name, value)
    assert held(mq) == {}


def test_a_mistyped_name_or_value_gets_a_hint(mq, caplog):
    add(mq, "a", properties=ACME)
    mq.pause_property("tenant", "acme")
    mq.resume_property("tenant", "acmee")
    mq.resume_property("tenat", "acme")
    mq.resume_property("tenant", "acme")
    mq.pause_property("tenant", "acmee")
    assert [each.getMessage() for each in caplog.records if each.name == "mqlite.hints"] == [
        "the property 'tenant' with the value 'acmee' was not paused; did you mean 'acme'?",
        "the property 'tenat' with the value 'acme' was not paused; did you mean 'tenant'?",
        "no job has the property 'tenant' with the value 'acmee'; did you mean 'acme'?",
    ]
