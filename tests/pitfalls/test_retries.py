"""Retrying failures."""

from contextlib import suppress

import pytest

import mqlite
from mqlite import testing


def service_with_outage(mq, seconds):
    """Returns a function that fails for so many seconds from now."""
    ends_at = mq.clock.now() + seconds * 1000

    def call(message=None):
        if mq.clock.now() < ends_at:
            raise ConnectionError("the service is down")

    return call


@pytest.mark.parametrize("declared_with", ["create_queue", "subscribe"])
@pytest.mark.parametrize(("settings", "dead"), [({}, 3), ({"retry_initial_delay": "10s"}, 0)])
def test_a_queue_without_pauses_loses_its_backlog_to_a_short_outage(
    mq, declared_with, settings, dead
):
    if declared_with == "create_queue":
        mq.create_queue("mails", **settings)
    else:
        mq.subscribe("orders", "mails")
        if settings:
            mq.update_queue("mails", **settings)
    mq.send_batch("mails", ["a", "b", "c"])
    send_mail = service_with_outage(mq, 5)
    testing.drain(mq, "mails", send_mail)
    testing.later(mq, "1m")
    assert testing.drain(mq, "mails", send_mail).completed == 3 - dead
    assert [message.delivery_count for message in mq.peek("mails")] == [10] * dead


@pytest.mark.parametrize(("settings", "dead"), [({}, 1), ({"retry_initial_delay": "10s"}, 0)])
def test_a_subscriber_adds_no_pauses_to_an_existing_subscription(mq, settings, dead):
    mq.subscribe("orders", "mails")
    workers = mqlite.Workers()
    workers.subscriber("orders", "mails", **settings)(service_with_outage(mq, 5))
    mq.publish("orders", "a")
    testing.work(mq, workers)
    assert mq.stats("mails").dead_lettered == dead


@pytest.mark.parametrize(("options", "state"), [({}, "failed"), ({"retries": 15}, "completed")])
def test_the_default_retries_of_a_task_do_not_span_half_an_hour(app, options, state):
    job = app.task(service_with_outage(app.mq, 1800), name="call", **options).enqueue()
    with suppress(mqlite.JobFailed):
        job.result()
    assert job.status().state == state


@pytest.mark.parametrize(("options", "expires"), [({}, False), ({"retries": 100}, True)])
def test_a_time_to_live_adds_no_attempts_and_hides_the_error(app, options, expires):
    task = app.task(service_with_outage(app.mq, 86_400), name="call", ttl="1h", **options)
    job = task.enqueue()
    with pytest.raises(mqlite.JobFailed, match="TTLExpired" if expires else "ConnectionError"):
        job.result()
    status = job.status()
    assert (status.finished_at_ms - status.enqueued_at_ms >= 3_600_000) is expires
    assert ("service is down" in status.error) is not expires
    assert "service is down" in app.mq.attempts(job.id)[0].error
