"""Jobs: their state, result and progress; canceling; unique keys and debounce."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest

import mqlite
from contract.looks import DAY, HOUR, MINUTE, NOBODY, SECOND, counts, info, one, states
from contract.ways import World, together
from mqlite.engine.state.jobs.job_ending import job_ended_signal
from mqlite.queue import MQ
from mqlite.requests.receiving import CancelReceive
from support.patience import eventually, start


class Size(msgspec.Struct):
    width: int


@pytest.fixture(autouse=True)
def _(mq: MQ) -> None:
    mq.create_queue("q", max_delivery_count=2)


def until_awaited(world: World, job: mqlite.Job) -> None:
    eventually(lambda: world.core.store.waiters.count_waiters(job_ended_signal(job.id).channel))


def test_a_job_reports_its_progress_and_keeps_its_result(world: World, mq: MQ) -> None:
    job = mq.enqueue("q", json={"file": "a.png"}, delay="5s", subject="shrink", retain="1h")
    due = world.clock.now() + 5 * SECOND
    assert (job.state, job.due_at_ms, job.subject) == ("scheduled", due, "shrink")
    world.later(5 * SECOND)
    assert states(mq, job) == ["queued"]

    message = one(mq, "q")
    assert (message.job_id, message.json()) == (job.id, {"file": "a.png"})
    message.report_progress(0.5, "half")
    now = mq.get_job(job.id)
    assert (now.state, now.attempts, now.progress, now.note) == ("running", 1, 0.5, "half")

    message.abandon(error="no disk")
    now = mq.get_job(job)
    assert (now.state, now.progress, now.error) == ("queued", 0, "no disk")

    message = one(mq, "q")
    message.complete(result=Size(3))
    message.complete(result="a repeat changes nothing")
    now = mq.get_job(job)
    assert (now.state, now.attempts, now.progress, now.error) == ("completed", 2, 1, "")
    assert (now.result, mq.wait_job(job, type=Size)) == ({"width": 3}, Size(3))
    with pytest.raises(mqlite.InvalidArgument, match="does not match the expected type"):
        mq.wait_job(job, type=int)

    world.later(HOUR - 1)
    assert states(mq, job) == ["completed"]
    world.later(1)
    with pytest.raises(mqlite.NotFound, match="no longer retained"):
        mq.get_job(job)


def test_a_batch_keeps_the_results_of_those_whose_leases_hold(mq: MQ) -> None:
    jobs = mq.enqueue_batch(mqlite.job("q") for _ in range(3))
    mq.send("q", "no job")
    plain, first, second, third = mq.receive("q", max_messages=4)
    leases = [plain, first, second, (third.seq_number, NOBODY)]
    with pytest.raises(mqlite.InvalidArgument, match="results must be none or 4"):
        mq.complete_batch("q", leases, results=[1])
    done = mq.complete_batch("q", leases, results=["dropped", 0, None, "forged"])
    assert [each.ok for each in done] == [True, True, True, False]
    with pytest.raises(mqlite.LockLost):
        mq.report_progress("q", third.seq_number, NOBODY, 1)
    third.complete()
    assert [mq.wait_job(job) for job in jobs] == [0, None, None]


def test_wait_job_ends_with_the_job_or_the_timeout(world: World, mq: MQ) -> None:
    job = mq.enqueue("q")
    waiting = start(mq.wait_job, job, timeout="5s")
    until_awaited(world, job)
    eventually(lambda: world.clock.advance(SECOND) and waiting.done())
    with pytest.raises(TimeoutError, match="still queued"):
        waiting.result()

    waiting = start(mq.wait_job, job)
    until_awaited(world, job)
    one(mq, "q").complete(result=7)
    assert waiting.result() == 7  # the clock stands still: nobody has looked again for the time


def test_closing_ends_a_wait(world: World, mq: MQ) -> None:
    job = mq.enqueue("q")
    waiting = start(mq.wait_job, job)
    until_awaited(world, job)
    mq.close()
    with pytest.raises(mqlite.Closed):
        waiting.result()


def test_a_failed_job_is_kept_while_it_can_be_redriven(world: World, mq: MQ) -> None:
    mq.create_queue("other")
    job = mq.enqueue("q")
    for _ in range(2):
        one(mq, "q").abandon(error="ValueError: no")
    world.later(2 * DAY)
    with pytest.raises(mqlite.JobFailed, match="has failed: ValueError: no") as failure:
        mq.wait_job(job)
    assert pickle.loads(pickle.dumps(failure.value)).job.attempts == 2

    mq.redrive("q")
    one(mq, "q").reject("Bad", "very")
    assert mq.get_job(job).error == "Bad: very"
    mq.redrive("q", target="other")
    assert (mq.get_job(job).queue, *states(mq, job)) == ("other", "queued")
    one(mq, "other").complete(result="at last")
    assert mq.wait_job(job) == "at last"


def test_a_job_ends_whenever_its_message_ends(world: World, mq: MQ) -> None:
    mq.create_queue("lossy", dead_letter_on_expire=False)
    mq.create_queue("doomed")
    taken = mq.enqueue("q")
    one(mq, "q", mode="receive_and_delete")
    expired, dropped = mq.enqueue("q", ttl="1s"), mq.enqueue("lossy", ttl="1s")
    deleted, by_number = mq.enqueue("doomed"), mq.enqueue("q", delay="1h")
    mq.delete_queue("doomed", generation=info(mq, "doomed").generation, discard_messages=True)
    mq.cancel("q", by_number.seq_number)
    world.later(SECOND)
    ended = map(mq.get_job, (taken, expired, dropped, deleted, by_number))
    assert [(job.state, job.error) for job in ended] == [
        ("completed", ""),
        ("failed", "TTLExpired"),
        ("canceled", "TTLExpired"),
        ("canceled", "its queue was deleted"),
        ("canceled", ""),
    ]
    mq.purge("q")
    world.later(DAY)
    assert mq.list_jobs() == []


def test_the_first_outcome_of_a_job_is_final(mq: MQ) -> None:
    running, done, waiting = (mq.enqueue("q") for _ in range(3))
    first, second = mq.receive("q", max_messages=2)
    second.complete(result=1)
    assert mq.cancel_job(done).state == "completed"
    assert mq.cancel_job(waiting).state == "canceled"
    assert mq.cancel_job(running, "not needed").error == "not needed"
    assert mq.cancel_job(running, "again").error == "not needed"
    with pytest.raises(mqlite.LockLost):
        first.complete(result=2)
    with pytest.raises(mqlite.JobFailed, match="was canceled: not needed"):
        mq.wait_job(running)
    assert counts(mq, "q") == {}


def test_one_id_is_one_job_and_a_key_is_held_until_its_job_ends(mq: MQ) -> None:
    first, again = (mq.enqueue("q", body, id="mine") for body in ("first", "second"))
    assert (first.duplicate, again.duplicate, again.seq_number) == (False, True, first.seq_number)
    one(mq, "q").complete()
    assert mq.enqueue("q", id="mine").state == "completed"

    jobs = together(4, lambda _: mq.enqueue("q", unique="report"))
    assert len({job.id for job in jobs}) == 1
    assert sorted(job.duplicate for job in jobs) == [False, True, True, True]
    message = one(mq, "q")
    assert mq.enqueue("q", unique="report").state == "running"
    message.reject()
    assert not mq.enqueue("q", unique="report").duplicate
    mq.redrive("q")
    assert counts(mq, "q") == {"active": 2}


@pytest.mark.parametrize("pause", ["none", "queue", "task", "other task", "property"])
def test_a_bulk_enqueue_returns_the_jobs_that_are_read_back(
    world: World, mq: MQ, pause: str
) -> None:
    mq.create_queue("strict", ordering_mode="strict_fifo")
    mq.create_queue("once", dedup_window="1h")
    if pause == "queue":
        mq.pause_queue("q")
    elif pause == "property":
        mq.pause_property("tenant", "a")
    elif pause != "none":
        mq.pause_task("t" if pause == "task" else "other")
    now = datetime.fromtimestamp(world.clock.now() // 1000, UTC)
    options: list[dict[str, Any]] = [
        {},
        {"subject": "t", "priority": 3},
        {"subject": "t", "delay": "1h"},
        {"subject": "s" * 255, "ttl": "1m", "retain": "1h"},
        {"at": now + timedelta(hours=1), "ttl": "1m"},
        {"at": now - timedelta(hours=1)},
        {"properties": {"tenant": "a"}},
        {"message_id": "same"},
        {"message_id": "same"},
        {"group_id": "g"},
        {"group_id": "g", "delay": "1m"},
        {"group_id": "g"},
    ]
    batch = [
        mqlite.job(queue, "x" * size, **each)
        for each in options
        for queue, size in (("q", 0), ("strict", 5000), ("once", 1))
    ]
    batch += mqlite.chain(mqlite.job("q"), on_cancel=mqlite.job("q"))
    returned = mq.enqueue_batch(batch)
    assert [job.id for job in returned] == [job.id for job in batch]
    assert {job.state for job in returned} >= {"queued", "scheduled"}
    # A repeated enqueue stores nothing, and returns the jobs that it reads.
    assert mq.enqueue_batch(batch) == [
        msgspec.structs.replace(job, duplicate=True) for job in returned
    ]


def test_debounce_runs_the_last_request_once(world: World, mq: MQ) -> None:
    first = mq.enqueue("q", "x" * 5000, unique="index", debounce="5s")
    for passed, body in ((4 * SECOND, "second"), (MINUTE, "last")):  # also once it is due
        world.later(passed)
        assert mq.enqueue("q", body, unique="index", debounce="5s").id == first.id
    world.later(5 * SECOND - 1)
    assert mq.receive("q") == []
    world.later(1)
    assert one(mq, "q").text == "last"

    later = mq.enqueue("q", unique="index", debounce="5s")
    assert states(mq, first, later) == ["running", "scheduled"]
    assert mq.enqueue("q", unique="index", debounce="5s").id == later.id


def test_jobs_are_listed_newest_first(mq: MQ) -> None:
    mq.create_queue("other")
    for id_, queue in (("a", "q"), ("b", "other"), ("c", "q"), ("d", "q")):
        mq.enqueue(queue, id=id_)
    one(mq, "q").complete(result="large")
    running = one(mq, "q")

    def listed(*queue: str, **which: Any) -> str:
        return "".join(job.id for job in mq.list_jobs(*queue, **which))

    assert (listed(), listed("q"), listed(limit=2)) == ("dcba", "dca", "dc")
    assert (listed(state="queued"), listed("q", state="queued")) == ("db", "d")
    assert listed(before_seq=running.seq_number) == "ba"
    assert [job.result for job in mq.list_jobs(state="completed")] == [None]


def test_invalid_arguments_are_named_and_change_no_job(mq: MQ) -> None:
    mq.enqueue("q")
    message, good = one(mq, "q"), mqlite.job("q")
    deep = msgspec.json.decode("[" * 101 + "]" * 101)
    refusals: dict[str, Callable[[], object]] = {
        "^body is 1048577 bytes": lambda: mq.enqueue("q", bytes(2**20 + 1)),
        "^debounce needs unique": lambda: mq.enqueue("q", debounce="1s"),
        "debounce cannot be": lambda: mq.enqueue("q", unique="u", debounce="1s", delay="1s"),
        r"jobs\[1\].id .* twice": lambda: mq.enqueue_batch([good, good]),
        "id must not contain": lambda: mq.enqueue("q", id="a\0"),
        "queue 'none' does not": lambda: mq.enqueue_batch([good, mqlite.job("none")]),
        "job 'none' does not": lambda: mq.enqueue_batch([good, mqlite.job("q", after="none")]),
        "after must be a job": lambda: mq.enqueue("q", after=[1]),
        "unknown field 'uniqe'": lambda: mq.enqueue("q", uniqe="u"),
        "limit needs": lambda: mq.enqueue("q", limit=mqlite.Limit("k", rate=1)),
        "concurrency must be": lambda: mqlite.limit("k"),
        "state must be one of": lambda: mq.list_jobs(state="done"),
        "progress must be": lambda: message.report_progress(50),
        "the limit is 1048576 bytes": lambda: message.complete(result="x" * (2**20 - 1)),
        "result cannot be encoded": lambda: message.complete(result=object()),
        "result must be nested": lambda: message.complete(result=deep),
    }
    for text, refused in refusals.items():
        with pytest.raises(mqlite.MqliteError, match=text):
            refused()
    assert [job.state for job in mq.list_jobs()] == ["running"]


def test_a_completed_job_stays_completed_when_its_receive_is_undone(mq: MQ) -> None:
    job = mq.enqueue("q")
    one(mq, "q").abandon()
    one(mq, "q", mode="receive_and_delete", attempt_id="unheard")
    completed = mq.get_job(job)
    assert (completed.state, completed.attempts) == ("completed", 2)
    mq.do(CancelReceive(queue="q", receive_attempt_id="unheard"))
    assert mq.cancel_job(job) == completed
    one(mq, "q").defer()
    [message] = mq.receive_deferred("q", [job.seq_number])
    message.report_progress(0.5, "late")
    message.complete(result="late")
    assert mq.get_job(job) == completed


def test_the_id_of_a_canceled_running_job_is_not_reusable_immediately(world: World, mq: MQ) -> None:
    mq.enqueue("q", id="same", retain="1s")
    one(mq, "q")
    mq.cancel_job("same")
    world.later(40 * SECOND)
    assert mq.enqueue("q", id="same").state == "canceled"
    world.later(MINUTE)
    assert mq.enqueue("q", id="same").state == "queued"


def test_a_released_job_has_no_progress(mq: MQ) -> None:
    mq.enqueue_batch(mqlite.job("q") for _ in range(3))
    first, *others = mq.receive("q", max_messages=3)
    for message in (first, *others):
        message.report_progress(0.5, "half")
    first.release()
    mq.release_batch("q", others)
    assert {(job.state, job.progress, job.note) for job in mq.list_jobs()} == {("queued", 0, "")}


def test_jobs_are_listed_for_a_queue_that_exists_or_has_left_some(mq: MQ) -> None:
    with pytest.raises(mqlite.NotFound, match="queue 'none' does not exist"):
        mq.list_jobs("none")
    assert mq.list_jobs("q") == []
    job = mq.cancel_job(mq.enqueue("q"))
    mq.delete_queue("q")
    assert [each.id for each in mq.list_jobs("q")] == [job.id]
    assert mq.list_jobs("q", before_seq=job.seq_number) == []
