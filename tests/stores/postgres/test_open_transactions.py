"""An application's open transaction delays only the calls whose results depend on its commit.

Calls next to it run on the same thread, so one that waited for it would fail with a timeout.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import ExitStack

import psycopg
import pytest

import mqlite
from mqlite.embedded import publish_buffer
from mqlite.requests.activity import HasWork, SaveSnapshot
from mqlite.requests.receiving import Receive
from mqlite.types.activity import AttemptReport
from support import postgres
from support.patience import eventually, start

ONE = mqlite.limit("key", concurrency=1)


@pytest.fixture
def url() -> str:
    return postgres.fresh_schema()


@pytest.fixture
def mq(url: str) -> Iterator[mqlite.Embedded]:
    with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q", lock_duration="1h")
        mq.create_queue("once", dedup_window="1h")
        yield mq
        later(mq)
        assert mq.examine() == []
        assert postgres.rows(url, "SELECT 1 FROM mqlite_follow_ups") == []


def connect() -> psycopg.Connection:
    return psycopg.connect(postgres.server(), options="-c lock_timeout=2s")


@pytest.fixture
def own(mq: mqlite.Embedded) -> Iterator[psycopg.Connection]:
    with connect() as connection:
        yield connection


def later(mq: mqlite.Embedded, ms: int = 1000) -> None:
    mq.clock.advance(ms)
    mq.maintain()


def texts(mq: mqlite.Embedded) -> list[str]:
    return [message.text for message in mq.receive("q", max_messages=9)]


def test_thousands_of_held_keys_block_no_other_key(mq, own) -> None:
    def write(tx, keys: list[str]) -> None:
        tx.enqueue_batch(
            mqlite.job("q", unique=key, limit=mqlite.limit(key, rate=1)) for key in keys
        )
        tx.send_batch("q", [mqlite.OutMessage(body=b"", group_id=key) for key in keys])
        tx.send_batch("once", [mqlite.OutMessage(body=b"", message_id=key) for key in keys])
        tx.delete_values(keys[:1000])

    write(mq.join(own), [f"held {n}" for n in range(2000)])
    write(mq, [f"free {n}" for n in range(50)])
    with connect() as other:
        write(mq.join(other), [f"other {n}" for n in range(50)])
    own.rollback()


def test_a_limit_is_listed_as_soon_as_its_first_job_is_committed(mq, own):
    mq.join(own).enqueue("q", limit=ONE)
    own.commit()
    assert [(each.key, each.waiting) for each in mq.list_limits()] == [("key", 1)]


WRITES = {
    "id": lambda tx: tx.enqueue("q", id="k"),
    "unique": lambda tx: tx.enqueue("q", unique="k"),
    "group": lambda tx: tx.send("q", "", group_id="k"),
    "dedup": lambda tx: tx.send("once", "", message_id="k"),
    "value": lambda tx: tx.set_value("k", ""),
}


@pytest.mark.parametrize("kind", WRITES)
def test_a_held_key_blocks_only_writers_of_its_own_kind(mq, own, kind) -> None:
    WRITES[kind](mq.join(own))
    with connect() as other:
        for write in (write for name, write in WRITES.items() if name != kind):
            write(mq.join(other))
        other.execute("SET LOCAL lock_timeout = 10")
        with pytest.raises(mqlite.TransactionConflict):
            WRITES[kind](mq.join(other))


def test_an_uncommitted_duplicate_does_not_lock_its_unique_key(mq, own) -> None:
    mq.enqueue("q", unique="k")
    assert mq.join(own).enqueue("q", unique="k").duplicate
    mq.receive("q")[0].complete()
    assert not mq.enqueue("q", unique="k").duplicate


@pytest.mark.parametrize("option", [{"limit": ONE}, {"group_id": "g"}, {"after": "first"}])
@pytest.mark.parametrize("commits", [True, False])
def test_a_job_ends_while_its_successor_is_uncommitted(mq, own, option, commits) -> None:
    mq.enqueue("q", id="first", **({} if "after" in option else option))
    mq.join(own).enqueue("q", "second", **option)
    mq.receive("q")[0].complete()
    own.commit() if commits else own.rollback()
    assert texts(mq) == ["second"] * commits


def test_a_job_fails_while_its_followers_are_uncommitted(mq, own) -> None:
    first = mq.enqueue("q")
    steps = mqlite.chain(mqlite.job("q", after=first), mqlite.job("q"))
    followers = mq.join(own).enqueue_batch(steps)
    mq.join(own).enqueue("q", "handler", after=first, if_failed=True)
    mq.receive("q")[0].reject()
    own.commit()
    assert texts(mq) == ["handler"]
    assert [mq.get_job(job).state for job in followers] == ["canceled"] * 2
    assert len(mq.list_jobs(workflow=first)) == 4


def test_a_predecessor_outlasts_its_retention_for_an_uncommitted_follower(mq, own) -> None:
    first = mq.enqueue("q", retain="1s")
    mq.receive("q")[0].complete(result=7)
    mq.join(own).enqueue("q", after=first)
    later(mq, 5000)
    own.commit()
    assert mq.receive("q")[0].inputs() == [7]


def test_a_settlement_in_a_transaction_holds_only_its_message(mq, own) -> None:
    two = mqlite.limit("key", concurrency=2)
    pair = [mqlite.job("q", limit=two) for _ in "12"]
    mq.enqueue_batch(
        [*mqlite.chain(pair, mqlite.job("q", "last")), mqlite.job("q", "3", limit=two)]
    )
    first, second = mq.receive("q", max_messages=2)
    mq.join(own).complete("q", *first.lease)
    mq.clock.advance(1000)
    renewed = mq.renew_batch("q", [first, second])
    assert [each.locked_until_ms - first.locked_until_ms for each in renewed] == [0, 1000]
    second.complete()
    assert texts(mq) == ["3"]
    own.commit()
    assert texts(mq) == ["last"]


@pytest.mark.parametrize("option", [{"limit": ONE}, {"group_id": "g"}, {"after": "first"}])
def test_a_job_goes_on_when_its_cancellation_is_rolled_back(mq, own, option) -> None:
    mq.enqueue("q", id="first", **({} if "after" in option else option))
    mq.join(own).cancel_job(mq.enqueue("q", "second", **option))
    mq.receive("q")[0].complete()
    later(mq)
    assert texts(mq) == []
    own.rollback()
    later(mq)
    assert texts(mq) == ["second"]


def test_a_debounced_job_is_settled_next_to_its_uncommitted_successor(mq, own) -> None:
    older = mq.enqueue("q", unique="k", debounce="1s")
    later(mq)
    [message] = mq.receive("q")
    mq.join(own).enqueue("q", "newer", unique="k", debounce="1s")
    message.abandon("1s")
    own.commit()
    later(mq)
    assert (mq.get_job(older).state, texts(mq)) == ("canceled", ["newer"])


def test_overlapping_transactions_delay_no_job_beyond_its_maximum(mq, own) -> None:
    options = {"unique": "k", "debounce": "1s", "max_debounce": "1s"}
    mq.enqueue("q", "first", **options)
    mq.clock.advance(1000)
    mq.join(own).enqueue("q", "second", **options)
    mq.maintain()
    assert texts(mq) == ["first"]
    own.commit()


def test_a_schedule_whose_group_is_held_lets_the_others_run(mq, own, caplog) -> None:
    mq.create_schedule("held", queue="q", cron="* * * * *", body="held", group_id="g")
    mq.create_schedule("free", queue="q", cron="* * * * *", body="free")
    mq.join(own).send("q", "", group_id="g")
    later(mq, 60_000)
    assert texts(mq) == ["free"]
    assert "failure" not in caplog.text
    own.rollback()
    later(mq)
    assert texts(mq) == ["held"]


def test_a_worker_does_not_wait_to_settle_a_job_that_is_being_canceled(mq, own) -> None:
    job = mq.enqueue("q")
    [message] = mq._receive(Receive(queue="q", worker=True))
    mq.join(own).cancel_job(job)
    for settle in (lambda: mq.complete_batch("q", [message]), message.abandon, message.release):
        with pytest.raises(mqlite.Unavailable) as refused:
            settle()
        assert refused.value.reason == "open_transaction"


def test_a_worker_completes_the_rest_of_a_batch_and_is_woken_by_a_commit(url: str) -> None:
    with mqlite.open(url) as mq, connect() as own, mqlite.open(url) as web:
        mq.create_queue("q")
        mq.create_queue("limited")
        held, *others = mq.enqueue_batch(mqlite.job("q") for _ in range(5))
        workers = mqlite.Workers()

        @workers.worker("q", batch=5)
        def cancel_the_first(messages) -> None:
            web.join(own).cancel_job(held)

        workers.worker("limited")(lambda message: None)
        running = start(workers.run, mq, handle_signals=False)
        try:
            eventually(lambda: all(mq.get_job(job).finished for job in others))
            limited = web.join(own).enqueue("limited", limit=ONE)
            own.commit()
            assert mq.get_job(limited, wait="30s").state == "completed"
        finally:
            workers.stop()
            running.result()
        assert mq.get_job(held).state == "canceled"


def test_a_pause_and_its_end_reach_uncommitted_jobs(mq, own) -> None:
    mq.join(own).enqueue("q", "before", subject="t")
    mq.pause_task("t")
    own.commit()
    assert texts(mq) == []
    mq.join(own).enqueue("q", "during", subject="t")
    mq.resume_task("t")
    own.commit()
    later(mq)
    assert texts(mq) == ["before", "during"]


def test_a_job_that_a_resume_has_missed_counts_as_work(mq, own) -> None:
    has_work = HasWork(queues=["q"])
    for task in "paused", "resumed":
        mq.pause_task(task)
        mq.join(own).enqueue("q", task, subject=task)
    mq.resume_task("resumed")
    own.commit()
    assert mq.do(has_work)
    later(mq)
    [message] = mq.receive("q", max_messages=9)
    message.complete()
    assert not mq.do(has_work)


def test_a_job_is_canceled_while_its_dependent_is_uncommitted(mq, own) -> None:
    first = mq.enqueue("q")
    second = mq.join(own).enqueue("q", after=first)
    assert mq.cancel_job(first).state == "canceled"
    own.commit()
    later(mq)
    assert mq.get_job(second).state == "canceled"


class Traffic:
    """Random work of open transactions, and of a worker next to them."""

    def __init__(self, mq: mqlite.Embedded, seed: int) -> None:
        self.mq, self.random = mq, random.Random(seed)
        self.limits = [mqlite.limit(key, concurrency=2) for key in "ab"]
        self.running: list[mqlite.Message] = []
        self.held: dict[str, object] = {}
        """The jobs that a transaction has settled or canceled, and which."""

    def write(self, tx, owner: object) -> None:
        """Limits, queues and predecessors are shared. The keys that may block are the owner's."""
        choice, key = self.random.choice, str(id(owner))
        jobs = [j for j in self.mq.list_jobs(limit=30) if self.held.get(j.id, owner) is owner]
        started = {message.job_id for message in self.running}
        waiting = [j.id for j in jobs if not (j.finished or j.id in started) and j.subject != "key"]
        action = self.random.random()
        if action < 0.2 and self.running:
            message = self.running.pop(self.random.randrange(len(self.running)))
            if message.subject == "key":  # its owner's next call would depend on this commit
                tx, owner = self.mq, self.mq
            choice((tx.complete, tx.complete, tx.abandon, tx.reject))(message.queue, *message.lease)
            self.hold(message.job_id, owner)
        elif action < 0.3 and waiting:
            self.hold(tx.cancel_job(choice(waiting)).id, owner)
        else:
            options = choice(({}, {"limit": choice(self.limits)}, {"group_id": key}))
            after = {"after": choice(jobs).id} if jobs else {}
            debounced = {"unique": key, "debounce": "1s", "subject": "key"}
            options["subject"] = choice("st")
            options |= choice(({}, {"delay": "1s"}, after, after, debounced))
            tx.enqueue(choice(("q", "once")), priority=choice((0, 0, 1)), **options)

    def control(self) -> None:
        choice, mq = self.random.choice, self.mq
        choice((mq.pause_task, mq.resume_task))("t")
        mq.set_limit(
            choice("ab"), **choice(({"concurrency": 1}, {"paused": 1}, {"rate": 2, "per": 1}))
        )
        mq.reset_limit(choice("ab"))
        for job in mq.list_jobs(state=choice(("queued", "limited")), limit=2):
            if job.id not in self.held and job.subject != "key":
                mq.update_job(job, priority=choice((0, 1)), at=choice((None, 0, 1)))

    def hold(self, job_id: str, owner: object) -> None:
        if owner is not self.mq:
            self.held[job_id] = owner

    def end(self, connection: psycopg.Connection) -> None:
        connection.commit() if self.random.random() < 0.7 else connection.rollback()
        self.held = {id_: owner for id_, owner in self.held.items() if owner is not connection}

    def work(self) -> None:
        for queue in ("q", "once"):
            self.running += self.mq.receive(queue, max_messages=2)
        jobs = self.mq.list_jobs(state="running", limit=1000)
        assert all(sum(job.limit_key == key for job in jobs) <= 2 for key in "ab")
        for message in self.running:
            message.inputs()  # raises unless all jobs before it have completed
        while len(self.running) > 2:
            self.running.pop(0).complete()


@pytest.mark.parametrize("seed", [1, 2])
def test_everything_else_makes_progress_next_to_random_open_transactions(mq, seed) -> None:
    traffic = Traffic(mq, seed)
    mq.create_queue("once", lock_duration="1h")
    mq.create_queue("probe")
    with ExitStack() as stack:
        connections = [stack.enter_context(connect()) for _ in range(3)]
        for _ in range(40):
            for connection in connections:
                traffic.write(mq.join(connection), connection)
                if traffic.random.random() < 0.15:
                    traffic.end(connection)
            traffic.write(mq, mq)
            traffic.control()
            traffic.work()
            mq.enqueue("probe", delay="1s", limit=ONE)
            later(mq)
            [probe] = mq.receive("probe")
            probe.complete()
    mq.resume_task("t")
    for key in "ab":
        mq.reset_limit(key)
    for message in traffic.running:
        message.complete()
    later(mq, 3_600_000)  # for the leases whose settlements were rolled back
    while batches := [
        (q, found) for q in ("q", "once") if (found := mq.receive(q, max_messages=99))
    ]:
        for queue, messages in batches:
            mq.complete_batch(queue, messages)
    assert [job for job in mq.list_jobs(limit=1000) if not job.finished] == []


def test_a_bulk_cancel_waits_for_a_busy_message_last_and_without_its_limit(mq, own, url) -> None:
    """A worker locks its message first, and then waits for the message's limit."""
    mq.create_queue("r")
    jobs = [mq.enqueue(queue, limit=ONE, properties={"tenant": "t"}) for queue in "qqrr"]
    schema = url.rpartition("=")[2]
    own.execute(f"SELECT FROM {schema}.mqlite_messages WHERE seq = {jobs[1].seq_number} FOR UPDATE")
    canceling = start(mq.cancel_matching, properties={"tenant": "t"})
    key_locks_of_waiters = """
        SELECT (SELECT count(*) FROM pg_locks l WHERE l.pid = a.pid AND locktype = 'advisory'
                   AND mode = 'ExclusiveLock')
          FROM pg_stat_activity a WHERE ? = ANY (pg_blocking_pids(pid))"""
    seen = []

    def is_waiting():
        seen.extend(postgres.rows(url, key_locks_of_waiters, own.info.backend_pid))
        return seen

    eventually(is_waiting)
    assert [mq.get_job(job.id).finished for job in jobs] == [True, False, True, True]
    own.rollback()
    assert (seen, canceling.result()) == ([(0,)], 4)


@pytest.mark.realtime
def test_closing_writes_the_buffered_messages_whose_keys_are_not_held(mq, own, url, monkeypatch):
    monkeypatch.setattr(publish_buffer, "_CLOSE_TIMEOUT_S", 2)
    mq.subscribe("t", "s")
    mq.join(own).publish("t", "held", idempotency_key="held")
    publisher = mqlite.open(url, clock=mq.clock)
    for key in ("held", "free", ""):
        publisher.publish("t", key or "plain", idempotency_key=key, wait=False)
    with pytest.raises(mqlite.Unavailable, match=" 1 published messages could not be written"):
        publisher.close()
    assert [message.text for message in mq.peek("s")] == ["free", "plain"]
    assert "1 accepted messages of topic 't' were dropped" in str(mq.status().warnings)
    own.rollback()


def test_a_job_runs_if_its_task_was_resumed_during_its_transaction(mq, own):
    mq.pause_task("page")
    mq.join(own).enqueue("q", id="held", subject="page")
    mq.resume_task("page")
    own.commit()
    assert [message.job_id for message in mq.receive("q")] == ["held"]


def test_jobs_join_their_shares_after_the_commit(mq, own):
    def call(id_, share):
        return mqlite.job("q", id=id_, limit=mqlite.limit("key", concurrency=1, share=share))

    def run_next():
        [message] = mq.receive("q")
        message.complete()
        return message.job_id

    mq.enqueue_batch(call(f"a{n}", "a") for n in range(20))
    mq.join(own).enqueue_batch([call("b", "b"), call("plain", ""), call("last", "a")])
    assert run_next() == "a0"
    own.commit()
    later(mq)
    assert [run_next() for _ in range(5)] == ["a1", "a2", "b", "plain", "a3"]


@pytest.mark.parametrize("is_canceled", [False, True])
def test_logs_that_arrive_during_an_erasure_are_not_stored(mq, url, own, is_canceled):
    mq.enqueue("q", id="erased")
    [message] = mq.receive("q")
    if is_canceled:
        mq.cancel_job("erased")
    lease = {"seq_number": message.seq_number, "lock_token": message.lock_token}
    # The lock stops the erasure after it has deleted the job's notes, and before its commit.
    own.execute(f"LOCK TABLE {url.rpartition('=')[2]}.mqlite_job_limits IN SHARE MODE")

    def waiting():
        return len(postgres.rows(url, "SELECT 1 FROM pg_locks WHERE NOT granted"))

    erasure = start(lambda: mq.delete_matching(job="erased"))
    eventually(lambda: waiting() >= 1)
    report = start(lambda: mq.do(SaveSnapshot(**lease, attempt=AttemptReport(logs="private"))))
    eventually(lambda: waiting() >= 2 or report.done())
    own.rollback()
    erasure.result(), report.result()
    assert postgres.rows(url, "SELECT * FROM mqlite_job_notes") == []
