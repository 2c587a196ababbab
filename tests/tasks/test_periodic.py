"""Periodic tasks, and their schedules as code changes."""

from datetime import datetime

import pytest

import mqlite
from mqlite import testing


def at(text):
    return mqlite.open(
        ":memory:", clock=mqlite.ManualClock(int(datetime.fromisoformat(text).timestamp()) * 1000)
    )


def declared(**options):
    app = mqlite.App()
    return app, app.task(name="report", **options)(lambda full=False: full)


@pytest.mark.parametrize("midnight", ["2026-03-29T00:00+01:00", "2026-10-25T00:00+02:00"])
def test_a_daily_task_runs_once_on_the_days_when_clocks_change(midnight):
    app, _ = declared(cron="30 2 * * *", timezone="Europe/Berlin")
    with at(midnight) as mq, testing.open_app(app, mq):
        runs = 0
        for _ in range(24):
            testing.later(app, "15m")
            runs += testing.work(app)["default"].completed
        assert runs == 1


def test_a_task_runs_at_an_interval_as_a_job_and_can_be_enqueued():
    app, report = declared(every="90m", priority=3)
    with at("2026-01-01T00:00Z") as mq, testing.open_app(app, mq):
        for _ in range(9):
            testing.later(app, "30m")
            testing.work(app)
        assert [(job.subject, job.state) for job in mq.list_jobs()] == [("report", "completed")] * 3
        assert report.enqueue(True).result() is True


def test_a_periodic_job_expires():
    app, _ = declared(cron="0 * * * *", ttl="5m")
    with at("2026-01-01T00:59Z") as mq, testing.open_app(app, mq):
        testing.later(app, "1m")
        testing.later(app, "6m")
        assert [job.error for job in mq.list_jobs()] == ["TTLExpired"]


def test_schedules_follow_the_code(caplog):
    def deploy(app):
        with testing.open_app(app, mq):
            return [(each.queue, each.cron, each.version) for each in mq.list_schedules()]

    with testing.open_memory() as mq:
        assert deploy(declared(every=60)[0]) == [("default", "@every 1m", 1)]
        assert deploy(declared(every="1m")[0]) == [("default", "@every 1m", 1)]
        assert deploy(declared(cron="@daily")[0]) == [("default", "@daily", 2)]
        assert deploy(declared(cron="@daily", queue="night")[0]) == [("night", "@daily", 1)]
        assert deploy(mqlite.App(queues=["night"])) == [("night", "@daily", 1)]
        assert "this worker has no such task" in caplog.text
        assert deploy(declared(queue="night")[0]) == []


def test_schedules_made_at_run_time_follow_their_task(app, caplog):
    fetched = []

    @app.task(name="report", limit=1, retries=1)
    def report(tenant: int):
        task = mqlite.current_task()
        task.step("fetch", fetched.append, tenant)
        assert task.attempt == 2

    for tenant in 1, 2:
        call = report.using(properties={"tenant": str(tenant)}).job(tenant)
        app.mq.create_schedule(f"report {tenant}", cron="@daily", job=call)
    app.prepare()
    testing.later(app, "1d")
    assert [job.state for job in app.mq.list_jobs()] == ["limited", "queued"]
    [second] = app.mq.find_jobs(properties={"tenant": "2"}).jobs
    app.get_job(second.id).result()
    assert (fetched, app.mq.schedule_runs("report 2")[0].status) == ([1, 2], "completed")
    assert "schedule" not in caplog.text.replace("test_schedules", "")


def test_a_plain_message_that_skips_a_limit_gets_one_warning(app, caplog):
    app.task(name="limited", limit=1)(lambda: None)
    app.task(name="free")(lambda: None)
    app.prepare()
    for subject in "limited", "limited", "free":
        app.mq.send("default", json={}, subject=subject)
    testing.work(app)
    assert caplog.text.count("runs without its limit") == 1


def test_a_start_restores_an_overwritten_schedule_once_it_is_deleted(app):
    app.task(name="cleanup", cron="@daily")(lambda: None)
    app.prepare()
    app.mq.update_schedule("cleanup", cron="@hourly", body="plain")
    app.prepare()
    assert app.mq.list_schedules()[0].cron == "@hourly"
    app.mq.delete_schedule("cleanup")
    app.prepare()
    [schedule] = app.mq.list_schedules()
    assert (schedule.cron, schedule.message.subject) == ("@daily", "cleanup")
