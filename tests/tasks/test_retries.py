"""Which failures are retried, how often and when; and tasks that a worker does not know."""

from itertools import pairwise

import pytest

import mqlite
from mqlite import testing


def failing(app, error=ConnectionError("down"), **options):  # noqa: B008
    """A task that always fails, and the seconds at which it was started."""
    started, start = [], app.mq.clock.now()

    @app.task(**options)
    def fail():
        started.append((app.mq.clock.now() - start) / 1000)
        raise error

    return fail, started


def run_out(task):
    with pytest.raises(mqlite.JobFailed) as caught:
        task.enqueue().result()
    return caught.value.job


def test_default_retries_outlast_ten_minutes_and_have_jitter(app):
    task, started = failing(app)
    assert run_out(task).error == "ConnectionError: down"
    assert len(started) == 10
    assert started[-1] > 600
    due = {task.enqueue().id for _ in range(20)}
    testing.work(app)
    assert len({app.mq.get_job(id_).due_at_ms for id_ in due}) > 5


@pytest.mark.parametrize("retries", [0, 3, 25])
def test_retries_are_the_attempts_after_the_first(app, retries):
    task, started = failing(app, retries=retries, backoff=0)
    assert run_out(task).attempts == len(started) == retries + 1


def test_backoff_is_bounded_or_a_function(app):
    task, started = failing(app, retries=3, backoff=lambda attempt: attempt * 10)
    run_out(task)
    assert started == [0, 10, 30, 60]
    task, started = failing(app, name="bounded", retries=5, backoff="1m", max_backoff="2m")
    run_out(task)
    assert all(45 <= b - a <= 120 for a, b in pairwise(started))


@pytest.mark.parametrize(
    ("retry_on", "attempts"),
    [(OSError, 3), ((KeyError, OSError), 3), (KeyError, 1), (lambda e: "up" in str(e), 1)],
)
def test_only_the_named_exceptions_are_retried(app, retry_on, attempts):
    assert run_out(failing(app, retries=2, retry_on=retry_on)[0]).attempts == attempts


def test_a_task_may_give_up_or_choose_its_pause(app):
    assert run_out(failing(app, mqlite.Reject("Gone", "for good"))[0]).error == "Gone: for good"
    task, started = failing(app, mqlite.Retry("1m", "busy"), name="asks", retries=2)
    assert mqlite.Retry is mqlite.Abandon
    assert "busy" in run_out(task).error
    assert started == [0, 60, 120]


def test_a_snooze_is_no_attempt(app):
    seen = []

    @app.task(retries=0)
    def poll():
        seen.append(mqlite.current_task().attempt)
        if len(seen) < 20:
            raise mqlite.Snooze("1m")

    poll.enqueue().result()
    assert seen == [1] * 20


def test_a_task_without_retries_is_not_started_again_after_its_lease_expired(app):
    task, started = failing(app, retries=0)
    job = task.enqueue()
    app.mq.receive("default")
    testing.later(app, "1m")
    with pytest.raises(mqlite.JobFailed, match="no attempts are left"):
        job.result()
    assert started == []


def test_the_app_sets_defaults_and_plain_queues_keep_theirs():
    app = mqlite.App(retries=1, queue="mail")
    with testing.open_app(app) as mq:
        mq.create_queue("plain")
        job = run_out(failing(app)[0])
        assert (job.queue, job.attempts) == ("mail", 2)
        assert {q.name: q.config for q in mq.list_queues()}["plain"] == mqlite.QueueConfig(
            max_counts="failures"
        )


@pytest.mark.parametrize("old_has_it", [False, True])
@pytest.mark.costly
def test_a_new_task_or_parameter_waits_uncounted_for_a_newer_worker(app, old_has_it):
    app.task(name="new" if old_has_it else "old", retries=0)(lambda: None)
    newer = mqlite.App()
    added = newer.task(name="new", retries=0)(lambda size: size)
    with testing.open_app(newer, app.mq):
        job = added.enqueue(3)
        with pytest.raises(TimeoutError):
            app.get_job(job.id).result("30m")
        assert job.status().attempts == 0
        assert job.result() == 3


def test_an_unknown_task_fails_after_a_bounded_time():
    app = mqlite.App(unknown_wait="5m", queues=["default"])
    with testing.open_app(app) as mq:
        job = mq.enqueue("default", "{}", subject="os.abort")
        with pytest.raises(mqlite.JobFailed, match=r"UnknownTask: task 'os\.abort'") as caught:
            app.get_job(job.id).result()
        assert caught.value.job.finished_at_ms - job.enqueued_at_ms == 300_000


def test_a_queue_that_allows_fewer_attempts_than_its_task_is_reported(app, caplog):
    app.mq.create_queue("default")
    app.task(name="patient", retries=20)(lambda: None)
    app.task(name="usual")(lambda: None)
    app.prepare()
    [warning] = caplog.messages
    assert "patient has 21 attempts, but queue 'default' allows only 10" in warning
