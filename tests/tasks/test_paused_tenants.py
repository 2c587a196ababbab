"""A paused property with an app's tasks, children and schedules."""

import pytest

import mqlite
from mqlite import testing

ACME = {"tenant": "acme"}


@pytest.mark.parametrize("keep_arguments", [True, False])
def test_the_children_of_a_running_job_are_held(app, keep_arguments):
    @app.task
    def page(number: int) -> int:
        return number

    @app.task(keep_arguments=keep_arguments)
    def document() -> list[int]:
        task = mqlite.current_task()
        task.step("pause", lambda: app.mq.pause_property("tenant", "acme"))
        return task.gather("pages", [page.job(1), page.job(2)])

    job, other = document.using(properties=ACME).enqueue(), page.enqueue(3)
    testing.work(app)
    assert [child.state for child in app.mq.list_children(job, "pages")] == ["deferred"] * 2
    assert (job.status().paused, other.status().result) == ("property", 3)
    app.mq.resume_property("tenant", "acme")
    testing.work(app)
    assert job.status().result == [1, 2]


def test_the_run_of_a_schedule_is_held(app):
    @app.task
    def report() -> str:
        return "done"

    app.prepare()
    app.mq.create_schedule("daily", cron="@daily", job=report.using(properties=ACME).job())
    app.mq.pause_property("tenant", "acme")
    job = report.get_job(app.mq.run_schedule("daily").message_id)
    testing.work(app)
    assert job.status().state == "deferred"
    app.mq.resume_property("tenant", "acme")
    testing.work(app)
    assert job.status().result == "done"


def test_a_timeout_of_result_names_the_pause(tmp_path, request):
    app = mqlite.App(tmp_path / "mq.db")
    request.addfinalizer(app.close)
    job = app.task(lambda: None, name="any").using(properties=ACME).enqueue()
    app.mq.pause_property("tenant", "acme")
    with pytest.raises(TimeoutError, match="one of its properties is paused"):
        job.result(timeout=0)
