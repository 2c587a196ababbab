"""A job's attempts list every start, and a job that no worker knows says so."""

import pytest

import mqlite
from mqlite import testing
from mqlite.requests.activity import ListAttempts


@pytest.fixture
def app():
    app = mqlite.App(":memory:", unknown_wait="10m", backoff="1s")
    with testing.open_app(app):
        yield app


def history(app, job):
    return [(each.number, each.outcome) for each in app.mq.attempts(job.id)]


def test_starts_that_do_not_count_are_listed_but_are_no_failures(app):
    ends = [mqlite.Snooze("1s"), ValueError("no good"), mqlite.Snooze("1s"), None]

    @app.task
    def poll() -> None:
        if end := ends.pop(0):
            raise end

    job, groups = poll.enqueue(), []
    for _ in range(3):
        testing.work(app)
        groups.append([group.error_type for group in app.mq.failure_groups(fresh=True)])
        testing.later(app, "1s" if len(ends) == 1 else "5s")
    seq = app.mq.get_job(job.id).seq_number
    assert [each.error for each in app.mq.failures("default", seq)] == ["ValueError: no good"]
    assert groups == [[], ["ValueError"], []]
    testing.work(app)
    assert history(app, job) == [(1, "snoozed"), (1, "failed"), (2, "snoozed"), (2, "completed")]
    earlier = app.mq.do(ListAttempts(id=job.id))
    assert [each.outcome for each in earlier] == ["failed", "completed"]


@pytest.mark.costly
def test_endless_snoozes_do_not_push_out_a_failure(app):
    @app.task
    def poll() -> None:
        raise mqlite.Snooze("1s") if mqlite.current_task().attempt > 1 else ValueError

    job = poll.enqueue()
    for _ in range(105):
        testing.work(app)
        testing.later(app, "5s")
    assert history(app, job) == [(1, "failed")] + [(2, "snoozed")] * 100


def test_the_wait_for_a_newer_worker_has_a_reason_and_begins_when_a_worker_meets_the_job(app):
    app.task(name="known")(lambda: None)
    app.prepare()
    job = app.mq.enqueue("default", json={}, subject="renamed")
    testing.later(app, "2h")
    for _ in range(10):
        testing.work(app)
        status = app.mq.get_job(job.id)
        assert not status.finished
        assert status.error.startswith("UnknownTask: task 'renamed' is not declared; waiting")
        testing.later(app, "1m")
    assert history(app, job) == [(1, "released")]
    testing.work(app)
    assert app.mq.get_job(job.id).state == "failed"

    app.mq.retry_matching(queue="default")
    testing.work(app)
    assert not app.mq.get_job(job.id).finished
    app.task(name="renamed")(lambda: None)
    testing.later(app, "1m")
    testing.work(app)
    status = app.mq.get_job(job.id)
    assert (status.state, status.error) == ("completed", "")


def test_an_expired_lease_is_not_counted_against_the_attempts_of_the_queue() -> None:
    app = mqlite.App(":memory:")
    task = app.task(name="task", retries=2)(lambda: None)
    with testing.open_memory() as mq:
        mq.create_queue("default")
        with testing.open_app(app, mq):
            job = task.enqueue()
            mq.receive("default")
            testing.later(mq, "1m")
            assert [each.max_attempts for each in mq.attempts(job.id)] == [0]
            testing.work(app)
            assert [each.max_attempts for each in mq.attempts(job.id)] == [3, 3]


def test_a_requested_retry_is_named_as_such(app):
    @app.task
    def poll() -> None:
        raise mqlite.Retry("1h")

    job = poll.enqueue()
    testing.work(app)
    assert app.mq.get_job(job.id).awaits_retry
    assert [group.error_type for group in app.mq.failure_groups(fresh=True)] == ["mqlite.Retry"]
