"""A handle's calls with an app's tasks, jobs, properties and secrets."""

from uuid import UUID

import pytest
from pydantic import SecretStr

import mqlite
from mqlite import testing


def test_every_call_takes_the_task_and_its_job(app):
    @app.task(name="export", limit=1, retries=0, cron="@daily")
    def export():
        mqlite.current_task().gather("none", [])
        raise KeyError

    app.prepare()
    mq, job = app.mq, export.enqueue()
    mq.pause_task(export), mq.set_limit(export, concurrency=2), mq.pause_schedule(export)
    assert (mq.get_job(job).paused, mq.list_limits()[0].key) == ("task", "export")
    mq.resume_task(export), mq.reset_limit(export), mq.resume_schedule(export)
    testing.work(app)
    assert mq.get_job(mq.enqueue("default", after=job)).after == [job.id]
    assert mq.list_jobs(task=export) == mq.find_jobs(task=export, job=job, workflow=job).jobs != []
    assert len(mq.attempts(job)) == len(mq.failure_groups(task=export)) == 1
    assert mq.list_steps(job) == mq.list_steps(job.id)
    with pytest.raises(mqlite.JobFailed):
        mq.wait_job(job)
    changed = mq.update_job(job, priority=1), mq.retry_job(job), mq.signal_job(job, "go")
    same = (*changed, mq.cancel_job(job), app.get_job(job), export.get_job(job))
    assert {each.id for each in same} == {job.id}
    assert mq.delete_matching(task=export.using(priority=1), job=job) == 1
    assert mq.run_schedule(export).id == mq.schedule_runs(export)[0].id
    with pytest.raises(mqlite.InvalidArgument):
        mq.delete_matching(queue="default", job=mqlite.current_task())


@pytest.mark.parametrize("returned", [{"tenant": None}, {"tenant": "default"}, {}, None])
def test_a_follow_up_job_keeps_the_tenant(returned):
    app = mqlite.App(properties=lambda: returned)
    remind = app.task(name="remind")(lambda how: None)

    @app.task(name="invoice")
    def invoice():
        app.enqueue_batch([remind.job("prepared")])
        remind.enqueue("plain")

    with testing.open_app(app) as mq:
        invoice.using(properties={"tenant": 7, "order": UUID(int=1)}).enqueue().result()
        [found] = mq.list_jobs(task=remind, properties={"tenant": 7})
        assert "prepared" in found.arguments


@pytest.mark.parametrize("kind", [str, SecretStr])
def test_a_secret_that_an_update_adds_is_masked(app, kind):
    @app.task(name="sign in")
    def sign_in(token: SecretStr | None = None) -> int:
        return len(token.get_secret_value())

    job = sign_in.enqueue(None)
    app.mq.update_job(job, kwargs={"token": kind("hunter2")})
    assert (job.result(), job.status().arguments) == (7, '{"kwargs":{"token":"**********"}}')


@pytest.mark.parametrize(("action", "successors"), [("cancel", 1), ("delete", 0)])
def test_a_deleted_job_cannot_enqueue_its_successor(app, action, successors):
    @app.task(name="sync pages")
    def sync():
        getattr(app.mq, f"{action}_matching")(task=sync)
        sync.using(delay="1h").enqueue()

    sync.enqueue()
    testing.work(app)
    assert len(app.mq.list_jobs(state="scheduled")) == successors


def test_the_status_names_a_task_that_no_worker_has_known_for_a_minute(app):
    app.task(name="known")(lambda: None).enqueue()
    app.mq.enqueue("default", subject="removed")
    named = []
    for _ in range(3):
        testing.later(app, "31s"), testing.work(app)
        named.append(app.mq.list_stats()[0].unknown_task)
    assert named == ["", "", "removed"]
    assert "knows task 'removed'" in app.mq.status().warnings[-1]
