"""Tasks continue after a cancel, and warn where work may be done twice."""

from contextlib import suppress

import pytest

import mqlite
from mqlite import current_task, testing
from tasks import test_reruns
from tasks.test_reruns import finished

calls, step = test_reruns.calls, test_reruns.step
ORDER = "0190a000-0000-7000-8000-000000000001"


def test_a_job_keeps_its_id_signals_and_events(app, step, calls):
    def write():
        task = current_task()
        calls.append(task.id)
        if len(calls) == 2:
            job.cancel()
            with pytest.raises(mqlite.InvalidArgument, match="may still be running"):
                job.retry()
        else:
            task.emit("written")

    @app.task(keep_workflow=True, strict_steps=True)
    def document():
        with suppress(OSError):
            step("card", OSError())
        current_task().step("begin", current_task().emit, "begun")
        current_task().step("write", write)
        return current_task().wait_signal("approved")

    job = document.enqueue()
    testing.work(app)
    job.signal("approved", "yes")
    with pytest.raises(mqlite.InvalidArgument, match="canceled, use retry"):
        job.rerun("unknown")
    with pytest.raises(AttributeError, match=r"job.retry\(\) .* job.rerun\(resume=True\)"):
        job.resume()
    job.retry()
    assert (job.result(), job.status().warning, calls) == ("yes", "", ["card", job.id, job.id])
    assert [(each.value, each.run) for each in job.events()] == [("begun", 1), ("written", 2)]


def test_a_cleanup_is_withdrawn_or_reported(app, calls):
    undo = app.task(lambda: calls.append("undo"), name="undo")
    task = app.task(lambda: current_task().wait_signal("go"), name="t", keep_workflow=True)
    app.enqueue_batch(mqlite.chain(task.using(id="t").job(), on_cancel=undo.job()))
    (job := task.get_job("t")).cancel()
    assert job.retry().warning == ""
    testing.work(app)
    assert calls == []
    job.cancel()
    testing.work(app)
    with pytest.warns(UserWarning, match="cleanup job may have run"):
        job.retry()
    assert (calls, "cleanup" in job.status().warning) == (["undo"], True)


def test_a_preview_counts_completed_children_at_any_depth(app):
    @app.task(keep_workflow=True)
    def part(depth):
        children = [part.job(depth - 1), part.using(delay=depth // 2).job(0)] if depth else []
        current_task().gather("parts", children)

    job = part.enqueue(2)
    testing.work(app)
    job.cancel()
    assert "3 completed child jobs would run again" in job.preview_rerun().warnings
    assert job.preview_rerun(resume=True).warnings[-1].endswith("only the others, use retry")
    job.retry()
    job.result()
    assert job.preview_rerun().warnings == ["4 completed child jobs would run again"]
    assert job.preview_rerun(keep="parts").warnings == []


def test_a_preview_knows_a_chosen_id_that_looks_generated(app):
    label = app.task(lambda: None, name="label").using(id=ORDER)
    ship = app.task(lambda: current_task().gather("all", mqlite.chain(label.job())), name="ship")
    assert ORDER in finished(ship.enqueue()).preview_rerun().warnings[0]


@pytest.mark.parametrize("ending", ["failed", "canceled"])
def test_a_signal_and_a_retry_after_a_rerun_are_reported(app, ending):
    @app.task(keep_workflow=True, strict_steps=True, retries=0)
    def order():
        return current_task().wait_signal("paid", 0)

    job = order.enqueue()
    finished(job) if ending == "failed" else job.cancel()
    first = finished(job.rerun(id="first"))
    assert job.retry().warning == ""
    finished(job) if ending == "failed" else job.cancel()
    first.rerun(id="second")
    assert "rerun as 'first'" in job.signal("paid", 7).warning
    assert "the rerun 'second' has taken over" in job.retry().warning
    assert (job.result(), job.status().warning.count("a signal was sent")) == (7, 1)


def test_a_parent_reports_a_result_that_does_not_fit(app, step):
    @app.task
    def charge() -> int:
        return 2.5

    @app.task(strict_steps=True)
    def pay():
        with suppress(mqlite.JobFailed):
            current_task().gather("card", [charge.using(id="c").job()])
        step("invoice")

    status = finished(pay.enqueue()).status()
    assert (status.state, "child 'c' has completed" in status.warning) == ("completed", True)
