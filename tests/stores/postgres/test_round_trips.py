"""How many round trips ordinary calls take, and that saving them changes no result.

The stores have a test's clock, so no background work adds to the counts.
"""

import asyncio
import random
import signal
import threading
from contextlib import ExitStack

import asyncpg
import psycopg
import pytest

import mqlite
from mqlite.requests.queues import CreateQueue
from mqlite.requests.resumable import Park
from mqlite.stores.postgres import joined, runner
from support import postgres
from support.distance import DistantServer
from support.patience import PATIENCE_S, eventually, start

pytestmark = pytest.mark.slow

FOUR = mqlite.limit("key", concurrency=4)


class Site:
    """`mq` and `connect` reach the server through `relay`, and `near` does not."""

    def __init__(self, stack):
        self.stack = stack
        self.near_url = stack.enter_context(postgres.borrowed_schema(reuse=False))
        self.schema = self.near_url.rpartition("=")[2]
        self.clock = mqlite.ManualClock()
        self.near = stack.enter_context(mqlite.open(self.near_url, clock=self.clock))
        self.near.create_queue("q")
        self.relay = stack.enter_context(DistantServer(f"{postgres.folder()}/.s.PGSQL.5432"))
        self.dsn = f"postgresql://postgres@127.0.0.1:{self.relay.port}/postgres"
        self.mq = stack.enter_context(
            mqlite.open(f"{self.dsn}?schema={self.schema}", clock=self.clock)
        )
        self.count = self.relay.count

    def connect(self):
        connection = self.stack.enter_context(psycopg.connect(self.dsn, prepare_threshold=None))
        connection.execute("SELECT 1")
        return connection

    def complete(self, messages):
        results = self.mq.complete_batch("q", messages, results=[1] * len(messages))
        assert all(each.ok for each in results)


@pytest.fixture
def site():
    with ExitStack() as stack:
        yield Site(stack)


def test_opening_and_the_first_enqueue(site):
    site.mq.enqueue("q")
    assert len(site.relay.trips) <= 11
    assert {trip.connection for trip in site.relay.trips} == {1}


@pytest.mark.parametrize(
    ("options", "trips"),
    [({}, 1), ({"unique": "a"}, 3), ({"group_id": "g"}, 3), ({"limit": FOUR}, 4)],
)
def test_an_enqueue(site, options, trips):
    site.mq.enqueue("q")
    assert site.count(site.mq.enqueue, "q", **options) == trips


def test_an_enqueue_behind_a_full_limit(site):
    site.mq.enqueue_batch([mqlite.job("q", limit=FOUR) for _ in range(4)])
    assert site.count(site.mq.enqueue, "q", limit=FOUR) == 3


def test_a_read_needs_no_commit(site):
    assert site.count(site.mq.list_queues) == 1


def test_an_empty_receive(site):
    site.mq.maintain()
    site.mq.receive("q")
    assert site.count(site.mq.receive, "q") == 2


@pytest.mark.parametrize("mode", ["standard", "group_fifo", "strict_fifo"])
def test_the_jobs_of_a_group(site, mode):
    site.near.create_queue("q", ordering_mode=mode)
    jobs = site.mq.enqueue_batch([mqlite.job("q", group_id="g") for _ in range(30)])
    counts = []
    for job in jobs:
        [message] = site.mq.receive("q", max_messages=5)
        assert message.job_id == job.id
        counts.append(site.count(site.complete, [message]))
    assert set(counts[1:]) == {1}
    assert {(each.state, each.result) for each in map(site.near.get_job, jobs)} == {
        ("completed", 1)
    }
    assert site.near.core.store.find_problems() == []


def test_the_jobs_of_a_limit(site):
    site.mq.enqueue_batch([mqlite.job("q", limit=FOUR) for _ in range(40)])
    counts = []
    for _ in range(8):
        messages = site.mq.receive("q", max_messages=10)
        assert len(messages) == 4
        counts.append(site.count(site.complete, messages))
    assert counts[3:] == [5] * 5


def test_plain_jobs_regain_their_fast_path_after_limited_ones(site):
    counts = []
    for options in [{"limit": FOUR}] * 10 + [{}] * 12:
        site.mq.enqueue("q", **options)
        counts.append(site.count(site.complete, site.mq.receive("q")))
    assert counts[-4:] == [1] * 4


def park(mq, message, name="go"):
    seq, token = message.lease
    mq.do(Park(queue="q", seq_number=seq, lock_token=token, kind="wait", name=name))


def test_a_wait_and_its_signal(site):
    job = site.mq.enqueue("q")
    [message] = site.mq.receive("q")
    assert site.count(park, site.mq, message) == 4
    assert site.count(site.mq.signal_job, job, "go") == 5
    assert site.near.get_job(job).state == "queued"


def test_a_wrong_guess_is_undone_and_not_repeated(site):
    first = site.mq.enqueue("q", id="a", group_id="g")
    counts = [site.count(site.mq.enqueue, "q", id="a", group_id="g") for _ in range(3)]
    assert counts[0] > counts[1] == counts[2] == 3
    assert [each.job_id for each in site.near.peek("q")] == [first.id]


def run_workload(mq, clock, seed):
    """Returns what each call has shown, without the sequence numbers that a restart may skip."""
    choose, seen = random.Random(seed), []
    rate = mqlite.limit("rate", rate=3, per="1s")
    for number in range(150):
        clock.advance(100)
        options = choose.choice(
            [
                {},
                {"unique": "u"},
                {"group_id": "g"},
                {"limit": FOUR},
                {"limit": rate},
                {"ttl": "1h"},
            ]
        )
        id_ = f"job{choose.choice([number, number, number // 2])}"
        job = mq.enqueue("q", id=id_, subject="task", **options)
        seen.append((job.id, job.state, job.duplicate, job.paused))
        if number % 40 == 20:
            mq.pause_task("task")
        elif number % 40 == 24:
            mq.resume_task("task")
        for message in mq.receive("q", max_messages=choose.randint(1, 2)):
            seen.append(message.job_id)
            if choose.random() < 0.4:
                park(mq, message, choose.choice(["go", "other"]))
            else:
                mq.complete_batch("q", [message], results=[number])
        signaled = mq.signal_job(choose.choice([each for each in seen if type(each) is str]), "go")
        seen.append((signaled.id, signaled.state, signaled.duplicate))
    return seen + sorted((job.id, job.state) for job in mq.list_jobs(limit=500))


@pytest.mark.parametrize("seed", range(3))
def test_guesses_give_the_results_of_a_file(site, monkeypatch, seed):
    monkeypatch.setattr(runner.Guesses, "is_trusted", lambda *_: True)
    clock = mqlite.ManualClock(site.clock.now())
    with mqlite.open(":memory:", clock=clock) as reference:
        reference.create_queue("q")
        assert run_workload(site.near, site.clock, seed) == run_workload(reference, clock, seed)
    assert site.near.core.store.find_problems() == []


# In the application's transaction.

SENDS = {
    "job": lambda mq: mq.enqueue("q", properties={"tenant": "a"}),
    "message": lambda mq: mq.send("q", "x"),
    "large message": lambda mq: mq.send("q", "x" * 50_000),
    "batch": lambda mq: mq.send_batch("q", ["x"]),
}


@pytest.mark.parametrize("kind", SENDS)
@pytest.mark.parametrize("is_outbox", [False, True])
def test_a_send_in_a_transaction(site, kind, is_outbox):
    connection = site.connect()

    def send():
        SENDS[kind](
            mqlite.outbox(connection, schema=site.schema) if is_outbox else site.mq.join(connection)
        )

    send()
    # A busy machine can make the outbox doubt its estimate of the server's time.
    assert min(site.count(send) for _ in range(3)) == 1
    connection.commit()
    send()
    connection.rollback()
    assert site.near.stats("q").total == 4


@pytest.mark.parametrize(
    ("send", "trips"),
    [
        (lambda mq: mq.send("q", "x", group_id="g"), 4),
        (lambda mq: mq.publish("topic", "x"), 3),
        (lambda mq: mq.enqueue("q", limit=FOUR), 6),
    ],
)
def test_other_sends_in_a_transaction(site, send, trips):
    site.near.subscribe("topic", "subscription")
    handle = site.mq.join(site.connect())
    send(handle)
    assert site.count(send, handle) <= trips


@pytest.mark.parametrize(("driver", "trips"), [("asyncpg", 4), ("psycopg", 1)])
def test_a_send_in_an_async_transaction_wakes_its_receiver(site, driver, trips):
    async def send():
        if driver == "asyncpg":
            connection = await asyncpg.connect(site.dsn)
        else:
            connection = await psycopg.AsyncConnection.connect(site.dsn)
        async with connection.transaction():
            await site.mq.join(connection).enqueue("q", delay="1h")
        async with connection.transaction():
            before = len(site.relay.trips)
            await site.mq.join(connection).enqueue("q")
            assert len(site.relay.trips) - before == trips
        await connection.close()

    with psycopg.connect(postgres.server(), autocommit=True) as listener:
        listener.execute(f"LISTEN {joined.common_channel(site.schema)}_1")
        asyncio.run(send())
        assert [each.payload for each in listener.notifies(timeout=20, stop_after=1)] == ["1"]


def test_a_cached_queue_does_not_hide_changes(site):
    connection = site.connect()
    connection.execute("SET lock_timeout = '7s'")
    handle = site.mq.join(connection)
    assert [handle.enqueue("q", id=id_).duplicate for id_ in "abb"] == [False, False, True]
    assert connection.execute("SHOW lock_timeout").fetchone() == ("7s",)
    connection.commit()
    site.near.pause_task("task")
    assert handle.enqueue("q", subject="task").paused == "task"
    connection.commit()
    for mode in "group_fifo", "standard":
        site.near.delete_queue("q", discard_messages=True)
        site.near.create_queue("q", ordering_mode=mode)
        if mode == "group_fifo":
            with pytest.raises(mqlite.GroupRequired):
                handle.send("q", "x")
        else:
            handle.send("q", "x")
        connection.commit()
    assert [each.text for each in site.near.receive("q")] == ["x"]
    connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    with pytest.raises(mqlite.InvalidArgument, match="REPEATABLE READ"):
        handle.send("q", "x")
    connection.rollback()
    connection.execute(f"INSERT INTO {site.schema}.mqlite_ledger VALUES (999, 'next', '', 9e12)")
    with pytest.raises(mqlite.SchemaMismatch, match="newer version"):
        handle.send("q", "x")
    connection.rollback()


def test_an_outbox_tells_copies_of_a_database_apart(site):
    with psycopg.connect(postgres.server(), autocommit=True) as admin, ExitStack() as stack:
        urls = [postgres.server().replace("/postgres?", f"/{site.schema}{n}?") for n in (0, 1)]
        admin.execute(f"CREATE DATABASE {site.schema}0")
        stack.callback(admin.execute, f"DROP DATABASE {site.schema}0 (FORCE)")
        mqlite.open(urls[0], clock=site.clock).close()
        admin.execute(f"CREATE DATABASE {site.schema}1 TEMPLATE {site.schema}0")
        stack.callback(admin.execute, f"DROP DATABASE {site.schema}1 (FORCE)")
        handles = [stack.enter_context(mqlite.open(url, clock=site.clock)) for url in urls]
        for mq, names in zip(handles, ["ab", "ba"], strict=True):
            for name in names:
                mq.create_queue(name)
        for url in urls * 2:
            with psycopg.connect(url) as connection:
                mqlite.outbox(connection).send("a", "x")
        assert [mq.stats("a").total for mq in handles] == [2, 2]


def test_a_wrong_estimate_of_the_time_is_not_stored(site):
    connection = site.connect()
    mqlite.outbox(connection, schema=site.schema).send("q", "first")
    joined._checked_schemas[site.schema, None].clock.set(0)
    mqlite.outbox(connection, schema=site.schema).send("q", "second")
    connection.commit()
    first, second = site.near.peek("q")
    assert second.enqueued_at >= first.enqueued_at


@pytest.mark.skipif(not hasattr(signal, "SIGUSR1"), reason="needs a signal with a handler")
@pytest.mark.parametrize("error", [TimeoutError, KeyboardInterrupt, SystemExit])
def test_a_signal_handler_that_raises_leaves_the_transaction_usable(site, error):
    def raise_error(*_):
        raise error

    def interrupt_when_waiting():
        waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
        eventually(lambda: postgres.rows(site.near_url, waiting))
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    holder, connection = site.connect(), site.connect()
    site.mq.join(holder).enqueue("q", id="held")
    site.mq.join(connection).enqueue("q", id="before")
    site.stack.callback(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, raise_error))
    start(interrupt_when_waiting)
    with pytest.raises(error):
        site.mq.join(connection).enqueue("q", id="held")
    holder.rollback()
    site.mq.join(connection).enqueue("q", id="after")
    connection.commit()
    assert [each.job_id for each in site.near.peek("q")] == ["before", "after"]


def test_a_lost_race_for_an_id_makes_a_duplicate(site):
    holder, connection = site.connect(), site.connect()
    site.mq.join(holder).enqueue("q", id="held")
    waiting = start(site.mq.join(connection).enqueue, "q", id="held")
    eventually(lambda: postgres.rows(site.near_url, "SELECT 1 FROM pg_locks WHERE NOT granted"))
    holder.commit()
    assert waiting.result(PATIENCE_S).duplicate
    connection.commit()


@pytest.mark.parametrize("to_savepoint", [False, True])
def test_no_send_finds_a_queue_whose_creation_was_rolled_back(to_savepoint):
    with mqlite.open(postgres.fresh_schema()) as mq, psycopg.connect(postgres.server()) as own:
        own.execute("SAVEPOINT before")
        mq.join(own).do(CreateQueue(name="new"))
        for _ in range(2):
            mq.join(own).send("new", "x")
        own.execute("ROLLBACK TO before" if to_savepoint else "ROLLBACK; BEGIN")
        with pytest.raises(mqlite.NotFound):
            mq.join(own).send("new", "x")
