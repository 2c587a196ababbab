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
