"""A job has its exception's class as a field."""

import mqlite
from mqlite import testing
from mqlite.engine.jobs.cancel_call_enqueueing import catch_up


def test_a_job_reports_the_class_of_its_error_until_something_replaces_it(stored_app):
    alerts = []

    @stored_app.task(name="alert")
    def alert(job: mqlite.Job) -> None:
        alerts.append(job.error_type)

    @stored_app.task(name="parse", retries=1, backoff="1h", on_failure=alert)
    def parse() -> None:
        raise ValueError("x" * 100_000)

    failing, canceled = parse.enqueue(), parse.enqueue()
    testing.work(stored_app)
    assert [job.error_type for job in stored_app.mq.list_jobs(task="parse")] == ["ValueError"] * 2
    assert stored_app.mq.cancel_job(canceled.id, reason="ValueError: no").error_type == ""
    testing.later(stored_app, "2h")
    testing.work(stored_app)
    stored_app.mq.core.run_plan(catch_up())  # A broker would enqueue the alert only later.
    testing.work(stored_app)
    assert (failing.status().error_type, alerts) == ("ValueError", ["ValueError"])
