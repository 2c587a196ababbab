"""What an operator sees of a job: its logs, its stack, why it waits, and who changed it."""

import getpass
import logging

import pytest

import mqlite
from contract.looks import DAY, HOUR, SECOND, one
from contract.test_steps import ask
from mqlite.requests import settling
from mqlite.requests.activity import GetStack, HasWork, Heartbeat, RequestStack, SaveSnapshot
from mqlite.requests.resumable import Gather, ListChildren
from mqlite.types.activity import AttemptReport, RunningJob, TaskSample, WorkerReport


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q", max_delivery_count=1000)


def beat(mq, message, sends_stacks=True):
    job = RunningJob(
        queue="q",
        seq_number=message.seq_number,
        job_id=message.job_id,
        delivery_count=message.delivery_count,
        started_at_ms=message.enqueued_at_ms,
    )
    worker = WorkerReport(id="w", running=[job], sends_stacks=sends_stacks)
    return mq.do(Heartbeat(worker=worker)).stack_requests


def snapshot(mq, seq, token, **fields):
    mq.do(SaveSnapshot(seq_number=seq, lock_token=token, attempt=AttemptReport(**fields)))


def test_each_run_keeps_its_own_logs_until_the_job_is_deleted(world, mq):
    mq.enqueue("q", id="j")
    for kind, logs in (settling.Release, "a\0"), (settling.Release, ""), (settling.Abandon, "b"):
        message = one(mq, "q")
        for _ in range(2):  # The response was lost.
            ask(mq, kind, message, attempt=AttemptReport(logs=logs))
    ask(mq, settling.Complete, one(mq, "q"), attempt=AttemptReport(logs="é" * 9000 + "z"))
    assert [each.logs for each in mq.attempts("j")] == ["a\0", "", "b", "é" * 8191 + "z"]
    world.later(2 * DAY)
    mq.enqueue("q", id="j")
    one(mq, "q").complete()
    assert [each.logs for each in mq.attempts("j")] == [""]


def test_a_stack_is_requested_through_the_heartbeat(mq):
    mq.enqueue("q", id="j")
    with pytest.raises(mqlite.InvalidArgument, match="is queued"):
        mq.job_stack("j")
    with pytest.raises(mqlite.NotFound):
        mq.job_stack("other")
    message = one(mq, "q")
    for place in "first", "second":
        assert beat(mq, message) == ()
        read = GetStack(id="j", after=mq.do(RequestStack(id="j")))
        assert beat(mq, message) == (message.seq_number,)
        snapshot(mq, message.seq_number, "an old lease", location="stale")
        assert mq.do(read) is None
        snapshot(mq, *message.lease, location=place, logs=place)
        found = mq.do(read)
        assert (found.worker, found.location, found.logs) == ("w", place, place)
    beat(mq, message, sends_stacks=False)
    with pytest.raises(mqlite.Unsupported, match="worker w, which cannot report a stack"):
        mq.job_stack("j")


@pytest.mark.parametrize("in_bulk", [False, True])
def test_a_canceled_job_shows_who_why_and_where(world, mq, caplog, in_bulk):
    caplog.set_level(logging.INFO, "mqlite.operator")
    job = mq.enqueue("q", id="j")
    message = one(mq, "q")
    beat(mq, message)
    world.later(SECOND)
    assert mq.cancel_matching(job="j", dry_run=True) == 1
    with pytest.raises(mqlite.InvalidArgument, match="reason"):
        mq.delete_matching(job="j", reason="no")
    mq.cancel_matching(job="j", reason="a\nb") if in_bulk else mq.cancel_job("j", "a\nb")
    canceled = mq.get_job("j")
    assert canceled.error == "a\nb"
    assert canceled.canceled_by.endswith("127.0.0.1" if mq.remote else getpass.getuser())
    [line] = [each.message for each in caplog.records if each.name == "mqlite.operator"]
    assert '="j" reason="a\\nb"' in line
    assert line.endswith(f'by="{canceled.canceled_by}"')

    snapshot(mq, *message.lease, location="here", logs="secret")
    [run] = mq.attempts("j")
    assert (run.worker, run.started_at_ms, run.ran_ms) == ("w", job.enqueued_at_ms, SECOND)
    assert (run.location, run.logs) == ("here", "secret")
    mq.delete_matching(job="j")
    snapshot(mq, *message.lease, location="late", logs="secret")
    assert [(each.location, each.logs) for each in mq.attempts("j")] == [("", "")]


def test_canceling_a_jobs_message_records_the_operator_too(mq):
    for force in False, True:
        job = mq.enqueue("q", delay="1h")
        mq.cancel("q", job.seq_number, force=force)
        assert mq.get_job(job).canceled_by


def test_limited_jobs_are_work_unless_their_queue_is_paused(world, mq):
    has_work = HasWork(queues=["q", "missing"])
    mq.enqueue("q", delay="7d")
    assert not mq.do(has_work)
    jobs = [mq.enqueue("q", limit=mqlite.limit("api", rate=1, per="1h")) for _ in range(2)]
    one(mq, "q").complete()
    assert [each.limited for each in mq.list_stats()] == [1]
    assert mq.do(has_work)
    mq.pause_queue("q")
    assert not mq.do(has_work)
    assert [mq.get_job(job).paused for job in jobs] == ["", "queue"]
    mq.resume_queue("q")
    world.later(2 * HOUR)
    message = one(mq, "q")
    assert mq.do(has_work)
    message.complete()
    assert not mq.do(has_work)


def test_snoozes_are_counted_once_and_leave_the_window(world, mq):
    for batch in 1, 1, 2:
        samples = [TaskSample(queue="q", task="t", snoozed=3)]
        mq.do(Heartbeat(worker=WorkerReport(id="w"), batch=batch, samples=samples))
    assert [(each.snoozed, each.failed) for each in mq.task_stats()] == [(6, 0)]
    world.later(5 * HOUR)
    assert [mq.task_stats(window=window)[0].snoozed for window in ("1h", "1d")] == [0, 6]
    world.later(9 * DAY)
    assert mq.task_stats() == []


def test_a_failure_groups_first_time_does_not_move_with_retries(world, mq):
    start = mq.enqueue("q", id="j").enqueued_at_ms
    for error in "OSError", "KeyError", "KeyError", "KeyError":
        mq.retry_matching(queue="q")
        ask(mq, settling.Reject, one(mq, "q"), attempt=AttemptReport(error_type=error))
        world.later(HOUR)
    [group] = mq.failure_groups()
    assert (group.first_at_ms, group.last_at_ms) == (start + HOUR, start + 3 * HOUR)


def test_children_are_summed_up_and_those_with_errors_come_first(mq):
    mq.enqueue("q", id="p")
    ask(mq, Gather, one(mq, "q"), name="all", jobs=[mqlite.job("q", n, id=n) for n in "abc"])
    one(mq, "q").complete()
    one(mq, "q").abandon(delay="1h", error="429")
    page = mq.do(ListChildren(id="p", name="all", limit=2, details=True))
    assert [(each.arguments, each.error) for each in page.jobs] == [("b", "429"), ("a", "")]
    assert page.counts == {"completed": 1, "scheduled": 1, "queued": 1}
    page = mq.do(ListChildren(id="p", name="all", offset=page.next_offset, details=True))
    assert ([each.id for each in page.jobs], page.next_offset) == (["c"], 0)
