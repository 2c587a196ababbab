"""A job with `keep_workflow` keeps its whole arguments and its descendants."""

import json

import msgspec
import pytest

import mqlite
from contract.looks import DAY, HOUR, one
from contract.test_reruns import finish, save
from contract.test_steps import ask
from mqlite import job
from mqlite.requests.events import ReadEvents, SaveEvents
from mqlite.requests.reruns import ListRerunSteps
from mqlite.requests.resumable import Gather
from mqlite.types.job_events import NewEvent


def call(ending):
    return json.dumps({"kwargs": {"text": "x" * 5000, "ending": ending}})


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q")


def run_family(mq, **options):
    mq.enqueue("q", "{}", id="top", retain="30d", properties={"tenant": "a"}, **options)
    for child in ("child", "grandchild"):
        ask(mq, Gather, one(mq, "q"), name="parts", jobs=[job("q", id=child)])
    message, events = one(mq, "q"), [NewEvent(msgspec.Raw(b"1"))] * 3
    for count in (1, 3):  # The second request repeats the first event.
        ask(mq, SaveEvents, message, events=events[:count], steps=["a", "", "b"][:count])
    message.complete()
    finish(mq)
    save(mq, message := one(mq, "q"), "step", "publish")
    message.complete()


def ids(mq):
    return sorted(each.id for each in mq.list_jobs())


def test_descendants_stay_as_long_as_the_job_or_its_rerun(world, mq):
    run_family(mq, keep_workflow=True)
    world.later(29 * DAY)
    assert [event.step for event in mq.do(ReadEvents(id="top")).events] == ["a", "", "b"]
    assert mq.do(ListRerunSteps(id="top")).from_step == ["parts", "publish"]
    mq.rerun_job("top", from_step="publish", id="new")
    finish(mq)
    world.later(29 * DAY)
    assert ids(mq) == ["child", "grandchild", "new"]
    world.later(DAY + HOUR)
    assert ids(mq) == []


def test_without_the_option_the_refusal_names_it(world, mq):
    run_family(mq)
    world.later(2 * DAY)
    assert mq.do(ListRerunSteps(id="top")).from_step == ["parts"]
    with pytest.raises(mqlite.InvalidArgument, match="keep_workflow=True"):
        mq.preview_rerun("top", from_step="publish")


@pytest.mark.parametrize("selector", ["job", "workflow", "erase"])
def test_deleting_and_erasing_leave_nothing(world, mq, selector):
    run_family(mq, keep_workflow=True)
    world.later(2 * DAY)
    if selector == "erase":
        assert mq.erase(properties={"tenant": "a"}).count == 3
    else:
        mq.delete_matching(**{selector: "top"})
    if selector == "job":
        world.later(HOUR)
    assert ids(mq) == []
    for table in ("job_notes", "task_events"):
        assert world.rows(f"SELECT * FROM mqlite_{table}") == []


@pytest.mark.parametrize("change", ["update", "debounce", "redrive", "schedule"])
def test_the_kept_arguments_are_those_that_ran(world, mq, change):
    if change == "update":
        mq.update_job(mq.enqueue("q", call(1), keep_workflow=True), kwargs={"ending": 2})
    elif change == "debounce":
        mq.enqueue("q", call(1), unique="k", debounce="1s", keep_workflow=True)
        mq.enqueue("q", call(2), unique="k", debounce="1s")
        world.later(HOUR)
    elif change == "redrive":
        mq.create_queue("first")
        mq.enqueue("first", call(2), keep_workflow=True)
        finish(mq, "failed", "first")
        mq.redrive("first", target="q")
    else:
        mq.create_schedule("yearly", cron="@yearly", job=job("q", call(2), keep_workflow=True))
        mq.run_schedule("yearly")
    finish(mq)
    mq.rerun_job(*ids(mq))
    assert json.loads(one(mq, "q").body) == json.loads(call(2))
