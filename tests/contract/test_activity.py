"""Workers, attempts, and statistics by task."""

from __future__ import annotations

from bisect import bisect_left

import pytest

import mqlite
from contract.ways import World
from mqlite import MQ, AttemptReport, InvalidArgument, ManualClock, NotFound, RunningJob
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import HISTOGRAM_BOUNDS_MS, TaskSample, TimeHistogram, WorkerReport

TRACEBACK = 'Traceback (most recent call last):\n  File "shop.py", line 3\nKeyError: «é»'


def beat(mq: MQ, id_: str = "w1", running=(), **more):
    report = WorkerReport(
        id=id_, host="häst", pid=7, version="1", queues=["q"], capacity=4, running=[*running]
    )
    return mq.do(Heartbeat(worker=report, **more))


def durations(*all_ms: int) -> TimeHistogram:
    found = TimeHistogram()
    for ms in all_ms:
        found.add(TimeHistogram({bisect_left(HISTOGRAM_BOUNDS_MS, ms): 1}, ms))
    return found


def test_a_silent_worker_is_marked_and_then_removed(world: World, mq: MQ, clock: ManualClock):
    began = clock.now()
    beat(mq)
    [worker] = mq.list_workers()
    assert (worker.id, worker.host, worker.state, worker.capacity) == ("w1", "häst", "running", 4)
    clock.advance(30_000)
    assert mq.list_workers()[0].state == "dead"
    beat(mq)
    [worker] = mq.list_workers()
    assert (worker.state, worker.started_at_ms) == ("running", began)
    assert worker.last_heartbeat_ms == clock.now()
    clock.advance(300_000)
    assert mq.list_workers() == []
    world.maintain()
    # Only another worker's heartbeats show that the silence was no outage.
    assert world.rows("SELECT worker_id FROM mqlite_workers") == [("w1",)]
    for _ in range(10):
        mq.do(Heartbeat(worker=WorkerReport(id="w2")))
        world.later(10_000)
    assert world.rows("SELECT worker_id FROM mqlite_workers") == [("w2",)]


def test_the_heartbeat_response_carries_the_drain_order(mq: MQ):
    assert not beat(mq).drain
    beat(mq, "w2")
    mq.drain_worker(mq.list_workers()[0])
    assert [beat(mq).drain, beat(mq, "w2").drain] == [True, False]
    assert [worker.state for worker in mq.list_workers()] == ["draining", "running"]
    beat(mq, stopped=True)
    assert [worker.id for worker in mq.list_workers()] == ["w2"]
    with pytest.raises(NotFound, match="w1"):
        mq.drain_worker("w1")


def test_start_times_are_by_the_clock_of_the_store(mq: MQ, clock: ManualClock):
    ahead = clock.now() + 3_600_000
    job = RunningJob(queue="q", seq_number=1, started_at_ms=ahead - 500)
    beat(mq, running=[job], sent_at_ms=ahead)
    assert mq.list_workers()[0].running[0].started_at_ms == clock.now() - 500


def test_a_job_keeps_the_timeline_of_its_attempts(world: World, mq: MQ, clock: ManualClock):
    mq.create_queue("q", max_delivery_count=5)
    job = mq.enqueue("q", "x", retain="1h")
    assert mq.attempts(job) == []
    [message] = mq.receive("q")
    clock.advance(40)
    failure = {"error_type": "KeyError", "location": "shop.py:3 in f", "traceback": TRACEBACK}
    report = AttemptReport(worker="w1", waited_ms=9, ran_ms=40, **failure)
    message.abandon(error="KeyError: 'a'", attempt=report)
    [message] = mq.receive("q")
    running = RunningJob(
        queue="q", seq_number=job.seq_number, delivery_count=2, started_at_ms=clock.now()
    )
    beat(mq, "w2", [running])
    clock.advance(15)
    last = mq.attempts(job)[-1]
    assert (last.outcome, last.worker, last.ran_ms, last.number) == ("running", "w2", 15, 2)
    assert mq.failures("q", job.seq_number)[0].traceback == TRACEBACK

    done = AttemptReport(worker="w2", waited_ms=0, ran_ms=15)
    mq.complete_batch("q", [message], attempts=[done])
    first, second = mq.attempts(job)
    assert first == mqlite.JobAttempt(
        number=1,
        max_attempts=5,
        outcome="failed",
        worker="w1",
        started_at_ms=job.enqueued_at_ms,
        finished_at_ms=job.enqueued_at_ms + 40,
        waited_ms=9,
        ran_ms=40,
        error="KeyError: 'a'",
        **failure,
    )
    assert (second.number, second.outcome, second.worker) == (2, "completed", "w2")
    assert (second.waited_ms, second.ran_ms) == (0, 15)
    assert mq.attempts(queue="q", seq_number=job.seq_number) == [first, second]
    assert "shop.py" not in str(mq.get_job(job).error)

    clock.advance(3_600_000)
    world.maintain()  # and the check of the database finds no history left behind
    with pytest.raises(NotFound):
        mq.attempts(job)


def test_a_rejection_is_an_attempt_with_or_without_a_report(mq: MQ):
    mq.create_queue("q")
    mq.send_batch("q", ["a", "b"])
    plain, reported = mq.receive("q", max_messages=2)
    plain.reject("Bad", "no")
    report = AttemptReport(number=2, max_attempts=3, traceback="é\0" * 50_000, worker="é\0")
    reported.reject("Bad", "no", attempt=report)
    [one] = mq.attempts(queue="q", seq_number=plain.seq_number)
    [two] = mq.attempts(queue="q", seq_number=reported.seq_number)
    assert {(each.outcome, each.error) for each in (one, two)} == {("rejected", "Bad: no")}
    assert (two.number, two.max_attempts) == (2, 3)
    assert 16_000 < len(two.traceback.encode()) <= 16 * 1024


def test_a_bad_report_settles_nothing(mq: MQ):
    mq.create_queue("q")
    mq.enqueue("q")
    [message] = mq.receive("q")
    for bad in ("text", AttemptReport(ran_ms=-1), AttemptReport(traceback="\ud800")):
        with pytest.raises(InvalidArgument, match="AttemptReport"):
            message.abandon(attempt=bad)
        with pytest.raises(InvalidArgument, match="AttemptReport"):
            mq.complete_batch("q", [message], attempts=[bad])
    message.complete()


def test_attempts_needs_one_existing_job_or_message(mq: MQ):
    mq.create_queue("q")
    for call in (lambda: mq.attempts(), lambda: mq.attempts("a", queue="q")):
        with pytest.raises(InvalidArgument, match="either"):
            call()
    for call in (lambda: mq.attempts("a"), lambda: mq.attempts(queue="q", seq_number=9)):
        with pytest.raises(NotFound):
            call()


def test_tasks_are_counted_by_state(mq: MQ):
    mq.create_queue("q")
    first, *_ = [mq.enqueue("q", "x", subject="résumé") for _ in range(4)]
    done, failed, _ = mq.receive("q", max_messages=3)
    mq.enqueue("q", "x", subject="résumé", after=mq.enqueue("q", "x", subject="résumé", delay="1h"))
    done.complete()
    failed.reject()
    mq.send("q", "plain")
    plain, task = mq.task_stats()
    assert {state for state, n in task.counts.items() if n == 1} == {
        *("completed", "failed", "running", "queued", "scheduled", "blocked")
    }
    assert (task.task, sum(task.counts.values()), task.running) == (first.subject, 6, None)
    assert (plain.task, plain.counts["queued"]) == ("", 1)
    with pytest.raises(NotFound):
        mq.task_stats("nope")


def test_samples_of_all_workers_add_up_once(world: World, mq: MQ, clock: ManualClock):
    slow = TaskSample(queue="q", task="é", failed=10, running=durations(*[5000] * 10))
    fast = TaskSample(queue="q", task="é", succeeded=90, running=durations(*[20] * 90))
    for _ in range(2):  # a retry
        beat(mq, "w1", batch=1, samples=[slow])
    beat(mq, "w2", batch=1, samples=[fast])
    clock.advance(90_000)
    [stats] = mq.task_stats()
    assert (stats.succeeded, stats.failed, stats.failure_rate) == (90, 10, 0.1)
    assert stats.per_second == 1
    assert 15 <= stats.running.p50_ms <= 20
    assert 4000 <= stats.running.p95_ms <= stats.running.p99_ms <= 5000
    clock.advance(3 * 3_600_000)
    world.maintain()
    assert [mq.task_stats(window=window)[0].failed for window in ("1h", "1d")] == [0, 10]
    clock.advance(8 * 86_400_000)
    world.maintain()
    assert mq.task_stats(window="7d") == []


def test_the_number_of_tasks_is_bounded(mq: MQ):
    samples = [TaskSample(queue="q", task=f"order {n}", succeeded=1) for n in range(250)]
    beat(mq, batch=1, samples=samples)
    beat(mq, batch=2, samples=samples)
    found = {each.task: each.succeeded for each in mq.task_stats()}
    assert (len(found), found["order 0"], found["(other)"]) == (201, 2, 100)


def test_the_last_attempt_has_no_maximum_if_the_queue_allows_more(mq):
    mq.create_queue("spare")
    job = mq.enqueue("spare", "x")
    mq.abandon("spare", *mq.receive("spare")[0].lease, attempt=AttemptReport(max_attempts=1))
    assert [(each.number, each.max_attempts) for each in mq.attempts(job)] == [(1, 0)]
