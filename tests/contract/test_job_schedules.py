"""Schedules whose runs are jobs, and the retention of failed jobs."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import mqlite
from contract.looks import DAY, HOUR, one
from mqlite import job
from mqlite.requests.schedules import PageSchedules

CRON = "0 3 29 2 *"


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q")


def outcome(mq):
    run = mq.schedule_runs("s")[0]
    return run.status, run.error


def test_a_run_has_the_outcome_of_its_job(world, mq):
    mq.create_schedule("s", cron=CRON, job=job("q", retain="1s"))
    job_id = mq.run_schedule("s").message_id
    one(mq, "q").reject("Down", "customer 7")
    assert outcome(mq) == ("failed", "Down: customer 7")
    mq.retry_job(job_id)
    assert outcome(mq) == ("running", "")
    one(mq, "q").complete()
    world.later(HOUR)
    assert (mq.list_jobs(), outcome(mq)) == ([], ("completed", ""))

    mq.cancel_job(mq.run_schedule("s").message_id, "customer 7 left")
    world.later(HOUR)
    assert outcome(mq) == ("failed", "its job was canceled")

    mq.run_schedule("s")
    one(mq, "q").reject("Down", "customer 7")
    mq.delete_matching(jobs_only=True)
    assert outcome(mq) == ("failed", "its job failed")


def test_a_run_whose_unique_key_is_taken_is_skipped(mq):
    mq.create_schedule("s", cron=CRON, job=job("q", unique="u"))
    mq.enqueue("q", id="earlier", unique="u")
    mq.run_schedule("s")
    assert outcome(mq) == ("skipped", "job earlier has its unique key, and is not finished")


def test_concurrent_creations_of_an_equal_schedule_all_succeed(mq):
    with ThreadPoolExecutor(6) as pool:
        made = pool.map(lambda _: mq.create_schedule("s", cron=CRON, job=job("q", "7")), range(6))
        assert [*made] == mq.list_schedules() * 6
    with pytest.raises(mqlite.NameConflict):
        mq.create_schedule("s", cron=CRON, job=job("q", "8"))


def test_an_update_replaces_the_job(mq):
    mq.create_schedule("s", cron=CRON, job=job("q"))
    changed = mq.update_schedule("s", cron=CRON, job=job("q", "8", ttl="1h"))
    assert (changed.message.body, changed.misfire_grace_ms) == (b"8", HOUR)
    assert mq.update_schedule("s", cron=CRON, subject="plain").job is None


def test_a_job_that_cannot_be_repeated_is_refused(mq):
    for cause, arguments in {
        "delay": {"job": job("q", delay=5)},
        "an id": {"job": job("q", id="once")},
        "one job": {"job": mqlite.chain(job("q"), job("q"))},
        "body": {"job": job("q"), "body": "x"},
        "is for queue": {"job": job("q"), "queue": "other"},
        "queue": {},
    }.items():
        with pytest.raises(mqlite.InvalidArgument, match=cause):
            mq.create_schedule("s", cron=CRON, **arguments)
    with pytest.raises(mqlite.NotFound):
        mq.create_schedule("s", cron=CRON, job=job("misspelled"))
    assert mq.list_schedules() == []


def test_workers_read_only_the_schedules_that_code_declares(mq):
    mq.create_queue("cron.function")
    mq.create_schedule("function", queue="cron.function", cron=CRON)
    mq.create_schedule(
        "task", cron=CRON, job=job("q", b"\0\xff", properties={"mqlite.periodic": "1"})
    )
    mq.create_schedule("tenant", cron=CRON, job=job("q"))
    assert [each.name for each in mq.do(PageSchedules(declared_only=True))] == ["function", "task"]


def test_a_failed_job_ages_from_its_failure_and_a_message_from_its_send(world, mq):
    mq.create_queue("q", dlq_max_age="2d")
    mq.enqueue("q", "job")
    mq.send("q", "plain")
    world.later(3 * DAY)
    for _ in range(2):
        one(mq, "q").reject("Down")
    world.later(DAY + 1)
    assert [each.body for each in mq.peek("q", state="dead_lettered")] == [b"job"]
    world.later(DAY + HOUR)
    assert mq.stats("q").dead_lettered == 0


@pytest.mark.parametrize("order", [{}, {"claim_order": "due_time"}])
def test_a_high_delivery_count_alone_makes_no_task_queue(mq, caplog, order):
    mq.create_queue("q", max_delivery_count=1_000_000, max_counts="failures", **order)
    mq.update_queue("q", max_delivery_count=5)
    assert ("tasks set their own retries" in caplog.text) == bool(order)


def test_the_order_alone_makes_no_task_queue(mq, caplog):
    mq.create_queue("q", claim_order="due_time")
    mq.update_queue("q", default_ttl="1h")
    assert not caplog.messages


def test_an_update_of_a_queue_warns_if_it_cuts_tasks_short(mq, caplog):
    mq.create_queue("q", max_delivery_count=3)
    for lease in "1m", "2m":
        mq.create_queue(
            "q", lock_duration=lease, max_delivery_count=1_000_000, claim_order="due_time"
        )
    mq.create_queue("q", lock_duration="5m")
    assert "allows only" not in caplog.text
    mq.create_queue("q", max_delivery_count=10)
    assert "run: mqlite create-queue q --max-delivery 1000000" in caplog.text
