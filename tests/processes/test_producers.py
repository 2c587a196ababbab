"""A process that only produces: one statement for each message, no thread, and current settings."""

from __future__ import annotations

import sqlite3
import sys
from contextlib import closing, suppress
from itertools import cycle

import psutil
import pytest
import sqlalchemy

import mqlite
from mqlite.clock import ManualClock
from processes.others import write_lock
from support.patience import eventually, start

IDS = cycle(["first", "second"])
"""Each test sends in pairs."""
PLAIN = {
    "small": lambda mq: mq.send("q", "x"),
    "large": lambda mq: mq.send("q", b"\0x" * 50_000, properties={"a": "b"}),
    "grouped": lambda mq: mq.send("q", "x", group_id="a\0b"),
    "delayed": lambda mq: mq.send("q", "x", delay="1h", ttl="1h", priority=3),
    "batch": lambda mq: mq.send_batch("q", ["a", "b", "c"]),
    "job": lambda mq: mq.enqueue("q", json=[1], id=next(IDS), subject="s" * 300, priority=-2),
    "large delayed job": lambda mq: mq.enqueue(
        "q", "x" * 5000, id=next(IDS), delay="1m", ttl="1h", retain="1m"
    ),
    "grouped job": lambda mq: mq.enqueue("q", "x", id=next(IDS), group_id="g"),
}


@pytest.mark.parametrize("kind", PLAIN)
def test_a_plain_send_opens_no_transaction(mq, kind):
    """So the write lock is never held while Python runs."""
    statements = []
    mq.core.store._connection.set_trace_callback(statements.append)
    for _ in range(2):
        PLAIN[kind](mq)
    assert not [sql for sql in statements if sql.startswith(("BEGIN", "SAVEPOINT"))]
    assert mq.stats("q").total == (6 if kind == "batch" else 2)


@pytest.mark.parametrize(
    "settings", [{}, {"ordering_mode": "strict_fifo", "claim_order": "due_time"}]
)
@pytest.mark.parametrize("kind", PLAIN)
def test_a_single_statement_stores_what_a_transaction_does(tmp_path, kind, settings):
    def stored(name, send):
        with mqlite.open(tmp_path / name, clock=ManualClock()) as mq:
            mq.create_queue("q", **settings)
            answers = [send(mq), send(mq)]
            counts = [each for each in mq.observe().messages if each.count]
        with closing(sqlite3.connect(tmp_path / name)) as connection:
            connection.execute("UPDATE mqlite_jobs SET call_id = call_id > 0")  # it is random
            tables = ("messages", "payloads", "jobs")
            rows = [connection.execute(f"SELECT * FROM mqlite_{t}").fetchall() for t in tables]
        return answers, counts, rows

    def in_transaction(mq):
        with mq.transaction() as tx:
            return PLAIN[kind](tx)

    assert stored("alone.db", PLAIN[kind]) == stored("transaction.db", in_transaction)


@pytest.mark.parametrize(("level", "senders"), [("NORMAL", 1), ("OFF", 4)])
def test_a_producer_has_no_thread_and_no_socket_to_listen_on(mq, other, level, senders):
    """Concurrent senders start a thread only to share flushes."""
    producer = other().open(f"synchronous={level!r}")
    producer.run(
        "mq.create_queue('q')\n"
        "def work():\n"
        "    for _ in range(300):\n"
        "        mq.send('q', 'x'); mq.get_job(mq.enqueue('q', json=1).id)\n"
        f"threads = [threading.Thread(target=work) for _ in range({senders})]\n"
        "for each in threads: each.start()\n"
        "for each in threads: each.join()\n"
        "with mq.transaction() as tx: tx.send('q', 'x')"
    )
    process = psutil.Process(producer.process.pid)
    eventually(lambda: process.num_threads() == 1)
    assert [each for each in process.net_connections("all") if each.laddr] == []
    assert mq.stats("q").total == 600 * senders + 1


def test_producers_alone_keep_the_log_bounded(mq, path, other):
    producers = [other().open() for _ in range(3)]
    for each in producers:
        each.begin("for _ in range(400): mq.send('q', bytes(100_000))")
    assert [each.result() for each in producers] == [None] * 3
    # 120 MB went through it. The file keeps 8 MiB of its largest size.
    assert path.with_name("mq.db-wal").stat().st_size < 48 * 2**20
    assert path.stat().st_size > 70 * 10**6


def test_an_outbox_alone_gets_the_log_copied(mq, path):
    with closing(sqlite3.connect(path)) as connection:
        mqlite.configure(connection)

        def copied():
            with connection:
                mqlite.outbox(connection).send("q", bytes(50_000))
            return path.stat().st_size > 10**7

        eventually(copied)


def test_the_applications_own_writes_get_the_log_copied(mq, path):
    engine = sqlalchemy.create_engine(f"sqlite:///{path}")
    mqlite.configure(engine)

    def copied():
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE IF NOT EXISTS own (data)")
            connection.exec_driver_sql("INSERT INTO own VALUES (zeroblob(50000))")
        return path.stat().st_size > 10**7

    eventually(copied)
    engine.dispose()


@pytest.mark.parametrize("hint", [True, False])
@pytest.mark.parametrize(
    "send", ["send('q', 'x')", "send('q', 'x' * 5000)", "enqueue('q', 'x').id"]
)
def test_a_producer_follows_changes_of_its_queue(mq, other, monkeypatch, send, hint):
    if not hint:  # as if the administrator were killed right after each commit
        monkeypatch.setattr(mq.core.store.name_cache, "publish_shared_version", lambda: None)
    producer = other().open()
    producer.run(f"mq.{send}")
    mq.delete_queue("q", discard_messages=True)
    assert producer.value(f"mq.{send}").startswith("NotFound")
    mq.create_queue("q", ordering_mode="group_fifo")
    assert producer.value(f"mq.{send}").startswith("GroupRequired")
    mq.create_queue("q", ordering_mode="standard", default_ttl="1h")
    producer.run(f"mq.{send}")
    [message] = mq.peek("q")
    assert message.expires_at_ms == message.enqueued_at_ms + 3_600_000


def test_a_producer_follows_changes_of_filters(mq, other):
    mq.subscribe("t", "s", expr="subject == 'a'")
    producer = other().open()
    assert producer.value("mq.send('t', subject='b')") == 0
    mq.subscribe("t", "s", expr="subject == 'b'")
    assert producer.value("mq.send('t', subject='b')") > 0
    mq.subscribe("t", "s", expr="subject == 'c'")
    producer.run("mq.publish('t', subject='c', wait=False); mq.close()")
    assert [message.subject for message in mq.peek("s")] == ["b", "c"]


def test_a_broker_refuses_a_key_that_another_process_has_revoked(mq, other):
    key = mq.create_key(mqlite.generate_key_id(), name="k", permissions=["send"])
    with mq.serving(tokens=["admin-token"]) as url, mqlite.connect(url, token=key.token) as client:
        client.send("q", "x")
        other().open().run(f"mq.revoke_key({key.key.id!r})")
        with pytest.raises(mqlite.Unauthenticated):
            client.send("q", "x")


def test_nothing_takes_the_write_lock_without_work(mq, path):
    mq.send("q", "later", delay="1h")
    mq.maintain()
    mq.maintain()
    with write_lock(path), mqlite.open(path) as newcomer:
        assert newcomer.receive("q", wait="10ms") == []
        assert [each.result() for each in [start(newcomer.receive, "q") for _ in range(8)]] == [
            []
        ] * 8
        newcomer.maintain()
        report = newcomer.observe()
    assert [task.task for task in report.maintenance if task.runs.error] == []
    assert sum(each.retries for each in report.storage.operations) == 0


def test_a_process_without_threads_sees_what_has_fallen_due(mq):
    mq.send("q", "x", delay="20ms")
    eventually(lambda: mq.stats("q").active == 1)


def test_the_switch_interval_is_short_only_while_the_write_lock_is_held(mq, other):
    other().open()
    usual = sys.getswitchinterval()
    with suppress(ZeroDivisionError), mq.transaction():
        assert sys.getswitchinterval() < usual / 100
        raise ZeroDivisionError
    for _ in range(3):
        mq.send("q", "x")
        mq.receive("q")[0].complete()
    mq.close()
    assert sys.getswitchinterval() == usual


def test_a_read_next_to_a_long_transaction_logs_no_failure(mq, path, caplog):
    mq.send("q", "x", delay="200ms")
    due = mq.clock.now() + 200
    eventually(lambda: mq.clock.now() > due)
    with write_lock(path):
        assert mq.stats("q").total == 1
    assert (mq.stats("q").active, caplog.messages) == (1, [])
