"""Scheduling and deploying."""

import pytest

import mqlite
from mqlite import testing

HOUR_MS = 3_600_000


@pytest.mark.parametrize("cause", ["no worker", "a retry"])
@pytest.mark.parametrize(("catches_up", "billed_hours"), [(False, [3]), (True, [1, 2, 3])])
def test_a_periodic_task_runs_once_for_several_periods(mq, cause, catches_up, billed_hours):
    app, billed = mqlite.App(), []
    first_hour = mq.clock.now() // HOUR_MS + 1
    mq.clock.set(first_hour * HOUR_MS + 1000)

    @app.task(every="1h", backoff=lambda _: "100m")
    def bill():
        hour = mq.clock.now() // HOUR_MS - first_hour
        if hour < 3:
            raise ConnectionError
        billed.extend(range(max(billed, default=0) + 1, hour + 1) if catches_up else [hour])

    with testing.open_app(app, mq):
        for _ in range(3):
            mq.clock.advance(HOUR_MS)
            if cause == "a retry":
                mq.maintain()
                testing.work(app)
        mq.maintain()
        testing.work(app)
        [job] = mq.list_jobs()
    assert billed == billed_hours
    if cause == "no worker":
        assert job.enqueued_at_ms == mq.clock.now()  # It was due a second earlier.


@pytest.mark.parametrize(("new_name", "charges"), [("charge card", 2), ("charge", 1)])
def test_a_renamed_step_runs_again(app, new_name, charges):
    name, charged = "charge", []

    @app.task
    def fulfill():
        task = mqlite.current_task()
        task.step(name, charged.append, task.id)
        task.sleep("packing", "1h")

    job = fulfill.enqueue()
    testing.work(app)
    name = new_name
    job.result()
    assert len(charged) == charges


@pytest.mark.parametrize(("new_waits", "result"), [(["3d"], "expired"), (["1d", "2d"], "approved")])
def test_waits_for_one_signal_are_matched_by_their_order(app, new_waits, result):
    waits = ["1d", "2d"]

    @app.task
    def review():
        for timeout in waits:
            try:
                return mqlite.current_task().wait_signal("decision", timeout=timeout)
            except TimeoutError:
                continue
        return "expired"

    job = review.enqueue()
    testing.work(app)
    testing.later(app, "30h")
    testing.work(app)
    waits = new_waits
    job.signal("decision", "approved")
    assert job.result() == result


@pytest.mark.parametrize(("aliases", "state"), [([], "failed"), (["greet"], "completed")])
def test_the_jobs_of_a_renamed_task_fail_after_an_hour(mq, aliases, state):
    old, new = mqlite.App(), mqlite.App()
    greet = old.task(lambda: None, name="greet")
    new.task(lambda: None, name="welcome", aliases=aliases)
    with testing.open_app(old, mq):
        job_id = greet.enqueue().id
    with testing.open_app(new, mq):
        for duration in ("0s", "59m", "2m"):
            assert new.get_job(job_id).status().state != "failed"
            testing.later(new, duration)
            testing.work(new)
        assert new.get_job(job_id).status().state == state


@pytest.mark.parametrize(
    ("unsubscribed", "queues"), [(False, ["audit", "billing"]), (True, ["billing"])]
)
def test_a_removed_subscriber_keeps_collecting_messages(mq, unsubscribed, queues):
    for release in (["audit", "billing"], ["billing"]):
        workers = mqlite.Workers()
        for name in release:
            workers.subscriber("orders", name)(lambda _: None)
        workers.prepare(mq)
    if unsubscribed:
        mq.unsubscribe("orders", "audit")
    mq.publish("orders", "a")
    assert [queue.name for queue in mq.list_queues() if mq.stats(queue.name).active] == queues


@pytest.mark.parametrize(("deleted", "jobs"), [(False, 1), (True, 0)])
def test_a_removed_periodic_task_keeps_creating_jobs(mq, deleted, jobs):
    old, new = mqlite.App(), mqlite.App(queues=["default"])
    old.task(lambda: None, name="poll", every="1h")
    with testing.open_app(old, mq):
        [schedule] = mq.list_schedules()
    with testing.open_app(new, mq):
        if deleted:
            mq.delete_schedule(schedule.name)
        testing.later(new, "1h")
        assert len(mq.list_jobs()) == jobs
