"""Every store and handle keeps the type notes of a task's values, and shows only their JSON."""

from datetime import date
from decimal import Decimal

import msgspec
import pydantic
import pytest

import mqlite
from mqlite import current_task, testing

ROW = {10: Decimal("1.50"), 9: "1.50", "days": {date(2027, 5, 1)}}
TEXT = {"10": "1.50", "9": "1.50", "days": ["2027-05-01"]}


class Change(pydantic.BaseModel):
    title: str | None = None
    price: int | None = None


@pytest.fixture
def app(mq, way):
    if "async" in way:
        pytest.skip("an app takes a sync handle")
    app = mqlite.App(mq, retries=0)
    app.prepare()
    return app


def finish(app, job):
    testing.work(app.mq, app._build_workers())
    return job.result(0)


def test_a_result_keeps_the_order_of_its_keys(app):
    rank = app.task(lambda: {"zoe": 9, "max": 5, "ann": 1}, name="rank")
    assert [*finish(app, rank.enqueue())] == ["zoe", "max", "ann"]


def test_steps_children_and_chains_get_the_types(app, mq):
    echo = app.task(lambda value: value, name="echo")
    follow = app.task(lambda: current_task().inputs(), name="follow")

    @app.task(name="parent")
    def parent(row):
        task = current_task()
        stored = task.step("read", lambda: row)
        return [stored, *task.gather("children", [echo.job(stored)])]

    job = parent.enqueue(ROW)
    assert finish(app, follow.using(after=[job]).enqueue()) == [[ROW, ROW]]
    assert finish(app, job.rerun(keep="read", kwargs={"row": None})) == [ROW, ROW]
    shown = [job.status(), *mq.list_steps(job.id), *mq.list_children(job.id, "children")]
    assert (shown[0].result, shown[1].value, shown[-1].result) == ([TEXT, TEXT], TEXT, TEXT)
    assert b"Decimal" not in msgspec.json.encode(shown)


def test_arguments_keep_their_types_through_an_operators_actions(app, mq):
    is_broken = True

    @app.task(name="update")
    def update(row, /, change: Change):
        assert not is_broken
        return [row, change.model_dump(exclude_unset=True)]

    call = update.using(properties={"tenant": "a"})
    retried, redriven, updated = (call.enqueue(ROW, Change(price=1)) for _ in range(3))
    testing.work(mq, app._build_workers())
    is_broken = False
    mq.update_job(updated.id, kwargs={"row": TEXT, "change": Change(title=None)})
    retried.retry()
    mq.redrive("default")
    for job in retried, redriven:
        assert finish(app, job) == finish(app, job.rerun()) == [ROW, {"price": 1}]
    assert finish(app, updated) == finish(app, updated.rerun()) == [TEXT, {"title": None}]
    corrected = updated.rerun(kwargs={"row": ROW, "change": {"title": "a", "price": 2}})
    assert finish(app, corrected) == [ROW, {"title": "a", "price": 2}]
    assert (corrected.status().properties, corrected.status().warning) == ({"tenant": "a"}, "")


def test_a_debounced_job_and_a_cleanup_get_their_own_types(app, mq, clock, maintain):
    seen = []
    take = app.task(lambda value: seen.append(value), name="take")
    for key, values in ("a", (TEXT, ROW)), ("b", (ROW, TEXT)):
        *_, job = [take.using(unique=key, debounce="1s").enqueue(value) for value in values]
        clock.advance(1000)
        maintain()
        finish(app, job)
        finish(app, job.rerun())
    first, *_ = app.enqueue_batch(mqlite.chain(take.job(1), on_cancel=take.job(ROW)))
    first.cancel()
    maintain()
    testing.work(mq, app._build_workers())
    assert seen == [ROW, ROW, TEXT, TEXT, ROW]
