"""How an operator's retry treats a sleeping job, and the job of a schedule."""

from contract.looks import HOUR, one, states
from contract.test_steps import ask
from mqlite import job
from mqlite.requests.resumable import Park


def test_a_bulk_retry_leaves_a_job_asleep_that_has_recovered(mq):
    mq.create_queue("q")
    mq.enqueue("q", id="a")
    one(mq, "q").abandon()
    ask(mq, Park, one(mq, "q"), kind="sleep", name="nap", after_ms=HOUR)
    assert mq.retry_matching(queue="q") == mq.retry_matching(queue="q", restore=True) == 0
    assert states(mq, "a") == ["scheduled"]


def test_a_schedule_does_not_overlap_a_retried_run(mq):
    mq.create_queue("q")
    mq.create_schedule("s", cron="@daily", job=job("q"))
    run = mq.run_schedule("s")
    one(mq, "q").reject("down")
    assert [each.status for each in mq.schedule_runs("s")] == ["failed"]
    mq.retry_job(run.message_id)
    assert mq.run_schedule("s").status == "skipped"
    one(mq, "q").complete()
    assert mq.run_schedule("s").status == "running"
