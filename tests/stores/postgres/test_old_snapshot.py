"""Claims while an open transaction keeps the server from removing finished messages."""

from __future__ import annotations

import random

import psycopg
import pytest

import mqlite
from mqlite.engine.messages import receive
from mqlite.stores.postgres import scan_floors
from support import postgres
from support.patience import eventually

PASSED = 3000
VISITED = "SELECT pg_stat_get_xact_tuples_returned('{}.mqlite_messages_ready'::regclass)"


@pytest.fixture
def url():
    return postgres.fresh_schema()


@pytest.fixture
def mq(url, monkeypatch):
    """A queue `q` through which many messages of two priorities have passed under a snapshot."""
    monkeypatch.setattr(scan_floors, "SLOW_CLAIM_SECONDS", 0)
    monkeypatch.setattr(scan_floors, "_IDLE_PAUSE_S", 0)
    with mqlite.open(url) as mq, psycopg.connect(postgres.server()) as report:
        mq.create_queue("q", lock_duration="1h")
        report.execute("DECLARE report CURSOR FOR SELECT 1")
        yield mq


def churn(mq):
    for priority in (0, 5):
        mq.send_batch("q", [mqlite.OutMessage(body=b"", priority=priority)] * PASSED)
        for _ in range(PASSED // 250):
            mq.complete_batch("q", mq.receive("q", max_messages=250))


@pytest.mark.parametrize(
    "options", [{}, {"max_messages": 2}, {"max_messages": 2, "mode": "receive_and_delete"}]
)
def test_claims_do_not_visit_finished_messages(url, mq, monkeypatch, options):
    churn(mq)
    mq.send_batch("q", ["x"] * 50)
    monkeypatch.setattr(scan_floors, "_MIN_PAUSE_S", 0)
    monkeypatch.setattr(scan_floors, "_PROBE_PAUSE_FACTOR", 0)
    assert mq.receive("q", **options)
    monkeypatch.setattr(scan_floors, "_MIN_PAUSE_S", 3600)
    request = receive.claim(
        "q", options.get("max_messages", 1), mode=options.get("mode", "peek_lock")
    )
    visited = VISITED.format(url.partition("schema=")[2])
    transaction = mq.core.store.begin()
    try:
        [(before,)] = transaction.execute(visited).fetchall()
        assert transaction.run(request)
        [(after,)] = transaction.execute(visited).fetchall()
    finally:
        transaction.rollback()
    assert 0 < after - before < 600


def test_priorities_keep_their_order(mq):
    churn(mq)
    for priority in (0, -3, 5, 9, 2):
        mq.send("q", str(priority), priority=priority)
    assert [each.text for each in mq.receive("q", max_messages=9)] == ["9", "5", "2", "0", "-3"]


def test_an_old_message_that_is_abandoned_is_redelivered_immediately(mq):
    mq.send("q", "old")
    [old] = mq.receive("q")
    churn(mq)
    old.abandon()
    assert [each.text for each in mq.receive("q")] == ["old"]


def test_a_late_commit_is_delivered_while_the_queue_never_runs_empty(url, mq):
    def arrived():
        mq.send_batch("q", ["x", "x"])
        return mq.receive("q")[0].text == "late"

    with psycopg.connect(postgres.server()) as connection:
        mq.join(connection).send("q", "late")
        churn(mq)
    eventually(arrived)


def test_groups_keep_their_order_among_two_processes(url, mq):
    churn(mq)
    chance = random.Random(7)
    groups = [chance.choice("abcde") for _ in range(100)]
    mq.send_batch("q", [mqlite.OutMessage(body=b"", group_id=group) for group in groups])
    done = []

    def work():
        for message in chance.choice([mq, other]).receive("q", max_messages=3):
            if chance.random() < 0.05:
                message.release()
            else:
                message.complete()
                done.append((message.group_id, message.seq_number))
        return len(done) == len(groups)

    with mqlite.open(url) as other:
        eventually(work)
    assert sorted(done, key=lambda each: each[0]) == sorted(done)
