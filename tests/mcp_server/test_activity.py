"""An agent finds out what fails, and retries it."""

from __future__ import annotations

from mqlite import AttemptReport
from mqlite.embedded import Embedded
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import WorkerReport

from .support import Agent


def test_a_failure_is_found_read_and_retried(agent: Agent, mq: Embedded) -> None:
    mq.create_queue("q")
    mq.enqueue("q", subject="mail")
    mq.receive("q")[0].reject("Bad", attempt=AttemptReport(traceback="in address_of"))
    [group] = agent.ok("list_failure_groups")["groups"]
    [attempt] = agent.ok("list_attempts", id=group["job_id"])["attempts"]
    assert attempt["traceback"] == "in address_of"
    assert agent.call("bulk_step", action="delete").code == "invalid_argument"
    assert agent.ok("bulk_step", action="retry", since_ms=1, until_ms=2)["count"] == 0
    assert agent.ok("bulk_step", action="retry", since_ago_ms=60_000, dry_run=True)["count"] == 1
    assert agent.ok("bulk_step", action="retry", group=group["id"])["count"] == 1
    assert agent.ok("list_task_stats")["tasks"][0]["counts"]["queued"] == 1


def test_a_worker_is_drained(agent: Agent, mq: Embedded) -> None:
    mq.do(Heartbeat(worker=WorkerReport(id="w")))
    agent.ok("drain_worker", id="w")
    assert agent.ok("list_workers")["workers"][0]["state"] == "draining"


def test_deleting_a_failure_group_spares_a_job_that_has_recovered(
    agent: Agent, mq: Embedded
) -> None:
    mq.create_queue("q")
    for id_, delay in ("failing", "1h"), ("recovered", 0):
        mq.enqueue("q", id=id_)
        mq.receive("q")[0].abandon(error="bank is down", delay=delay)
    [held] = mq.receive("q")
    mq.abandon("q", *held.lease, delay="1h", snooze=True)
    [group] = agent.ok("list_failure_groups")["groups"]
    assert agent.ok("bulk_step", action="delete", group=group["id"])["count"] == 1
    assert [job.id for job in mq.list_jobs()] == ["recovered"]
