"""Sends and enqueues that are one statement, on their caller's thread."""

from __future__ import annotations

import sys
from contextlib import suppress
from threading import get_ident

import psycopg
import pytest

import mqlite
from interrupts.points import Interrupt, Interrupts
from mqlite.stores.postgres.runner import PostgresRunner
from support import postgres
from support.patience import eventually, start


@pytest.fixture
def url():
    return postgres.fresh_schema()


@pytest.fixture
def mq(url, clock):
    with mqlite.open(f"{url}&connections=2", clock=clock) as mq:
        mq.create_queue("q")
        mq.send("q", "the name is known now")
        mq.receive("q")[0].complete()
        yield mq


@pytest.mark.parametrize("body", [b"small", b"large" * 10_000], ids=len)
@pytest.mark.parametrize("method", ["send", "enqueue"])
def test_a_single_send_or_enqueue_takes_one_round_trip(mq, url, monkeypatch, method, body):
    asked, execute = [], psycopg.RawCursor.execute
    with monkeypatch.context() as patch:
        patch.setattr(
            psycopg.RawCursor,
            "execute",
            lambda *a, **k: (asked.append((a[0].connection, a[1])), execute(*a, **k))[1],
        )
        getattr(mq, method)("q", body, properties={"a": "b"}, subject="s")
    # Stores that other tests have left open run their maintenance meanwhile.
    schema = url.rpartition("=")[2]
    ours = {connection for connection, sql in asked if f'"{schema}"' in str(sql)}
    assert sum(connection in ours for connection, _ in asked) == 1
    [message] = mq.receive("q")
    assert (message.body, message.properties, message.subject) == (body, {"a": "b"}, "s")
    assert bool(message.job_id) == (method == "enqueue")
    assert mq.core.store.find_problems() == []


@pytest.mark.parametrize(
    "options", [{}, {"ttl": "1h"}, {"delay": "1h"}, {"properties": {"tenant": "é"}}], ids=str
)
def test_a_task_without_keys_is_enqueued_in_one_round_trip(mq, monkeypatch, options):
    app = mqlite.App(mq)
    task = app.task(name="t", queue="q", keep_arguments=bool(options))(lambda text: None)
    enqueue = task.using(**options).enqueue
    for _ in range(10):  # psycopg prepares the statement meanwhile.
        enqueue("x" * 2048)
    threads, wait = [], psycopg.Connection.wait
    monkeypatch.setattr(
        psycopg.Connection, "wait", lambda *a, **k: threads.append(get_ident()) or wait(*a, **k)
    )
    enqueue("x" * 2048)
    assert threads.count(get_ident()) == 1


def test_an_enqueue_waits_for_a_transaction_that_has_its_id(mq, monkeypatch):
    attempts, begin = [], PostgresRunner.reset
    with psycopg.connect(postgres.server()) as connection:
        first = mq.join(connection).enqueue("q", "first", id="same")
        monkeypatch.setattr(
            PostgresRunner, "reset", lambda *a, **k: (attempts.append(1), begin(*a, **k))[1]
        )
        second = start(mq.enqueue, "q", "second", id="same")
        eventually(lambda: len(attempts) > 2)
    assert second.result().seq_number == first.seq_number
    assert [each.text for each in mq.peek("q")] == ["first"]


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize(("group", "every"), [("", 1), ("g", 5)])
def test_an_interrupt_leaves_no_connection_or_lock_taken(mq, monkeypatch, group, every):
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)
    point, interrupted, acknowledged = 0, True, set()
    while interrupted:
        point += every
        interrupts = Interrupts(point)
        with suppress(Interrupt):
            acknowledged.add(interrupts.run(lambda: mq.enqueue("q", group_id=group)).seq_number)
        interrupted = interrupts.raised
        assert mq.core.store.pool_stats().in_use == 0
        acknowledged.add(mq.enqueue("q", group_id=group).seq_number)
    assert point > 50
    assert acknowledged <= {job.seq_number for job in mq.list_jobs(limit=1000)}
    assert mq.core.store.find_problems() == []
