"""Behavior specific to PostgreSQL: concurrent transactions, query plans and passwords."""

from __future__ import annotations

import gc
import json
import math
import re
import subprocess
import sys
import traceback
import weakref
from contextlib import closing
from contextvars import Context
from http.client import HTTPConnection
from itertools import accumulate
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pytest

import mqlite
from contract.ways import together
from mqlite.clock import ManualClock
from mqlite.engine.state.jobs import job_ending
from mqlite.requests.receiving import CancelReceive
from mqlite.stores.postgres import store
from mqlite.stores.postgres.connections import connect
from mqlite.stores.postgres.location import parse_location
from mqlite.stores.postgres.statements import render
from plans.statements import declared, hot_plans
from support import insight, postgres
from support.patience import PATIENCE_S, eventually, start


def test_in_transaction_is_still_raised_while_another_context_has_a_transaction() -> None:
    with mqlite.open(postgres.fresh_schema()) as mq:
        mq.create_queue("q")
        with mq.transaction():
            other = Context().run(mq.core.store.begin)
            with pytest.raises(mqlite.InTransaction):
                mq.send("q", b"outside")
            other.rollback()
        assert mq.send("q", b"after") == 1


def test_a_connection_that_was_interrupted_is_not_used_again() -> None:
    def interrupt() -> None:
        with mq.transaction() as tx:
            connection: Any = tx.execute("SELECT 1").connection
            connection.pgconn.send_query(b"SELECT 1")  # as Ctrl-C can leave it
            raise KeyboardInterrupt

    with mqlite.open(f"{postgres.fresh_schema()}&connections=1") as mq:
        mq.create_queue("q")
        with pytest.raises(KeyboardInterrupt):
            interrupt()
        assert mq.send("q", "x")


def test_no_error_shows_the_password(caplog: pytest.LogCaptureFixture) -> None:
    url = "postgresql://app:hunter2@127.0.0.1:1/db"
    with caplog.at_level(0), pytest.raises(mqlite.Unavailable) as refused:
        mqlite.open(url)
    said = "".join(traceback.format_exception_only(refused.value)) + caplog.text
    assert "127.0.0.1" in said
    assert "hunter2" not in said


def test_every_statement_of_the_engine_is_one_of_postgresql() -> None:
    url = postgres.fresh_schema()
    mqlite.open(url).close()
    location = parse_location(url)
    refused = {}
    with connect(location) as connection:
        for name, sql in declared().items():
            try:
                connection.execute(f"PREPARE this AS {render(location.schema, sql).sql}")
                connection.execute("DEALLOCATE this")
            except psycopg.Error as error:
                refused[name] = str(error)
    assert refused == {}


def test_hot_statements_scan_no_other_messages() -> None:
    """Whatever the server has learned: a plan is made once for all values, and may read a whole table
    where it expects many rows."""
    url = postgres.fresh_schema()
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        for _ in range(20):
            mq.send_batch(
                "q", [mqlite.OutMessage(body=b"", group_id="g" * (n % 2)) for n in range(200)]
            )
    location = parse_location(url)
    hot = (
        "receive.",
        "fifo.",
        "settle",
        "renew.",
        "lease_expiry.",
        "removal.",
        "retries.",
        "send.",
    )
    with connect(location) as connection:
        connection.execute("ANALYZE")
        reading_more = {}
        for name in [name for name in hot_plans() if name.startswith(hot)]:
            sql = declared()[name]
            others = r"Seq Scan on mqlite_messages"
            if hot_plans()[name] == ["rowid (rowid=?)"]:
                others += r"|using mqlite_messages_(?!pkey)"
            text = render(location.schema, sql).sql
            plan = _generic_plan(connection, text)
            if found := [line for (line,) in plan if re.search(others, line)]:
                reading_more[name] = found
    assert reading_more == {}


def test_a_selection_uses_its_index_although_all_jobs_share_one_value() -> None:
    url = postgres.fresh_schema()
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        mq.enqueue_batch(mqlite.job("q", properties={"tenant": "a"}) for _ in range(3000))
    location = parse_location(url)
    with connect(location) as connection:
        for table in ("mqlite_jobs", "mqlite_job_properties"):
            connection.execute(f"ANALYZE {location.schema}.{table}")
        for name, sql in declared().items():
            if name.startswith("job_windows.SELECT_BY_VALUE"):
                plan = str(_generic_plan(connection, render(location.schema, sql).sql))
                assert f"using {hot_plans()[name][0].split()[0]} " in plan, name
                assert "Sort" not in plan, name


def _generic_plan(connection: psycopg.Connection, text: str) -> list[tuple[str]]:
    """Like EXPLAIN (GENERIC_PLAN), which needs PostgreSQL 16."""
    count = max(map(int, re.findall(r"\$(\d+)", text)), default=0)
    values = f"({', '.join(['NULL'] * count)})" if count else ""
    connection.execute("SET plan_cache_mode = force_generic_plan")
    connection.execute(f"PREPARE planned AS {text}")
    plan = connection.execute(f"EXPLAIN EXECUTE planned{values}").fetchall()
    connection.execute("DEALLOCATE planned")
    return plan


def test_every_subquery_in_from_has_an_alias() -> None:
    """PostgreSQL requires that before version 16."""
    unnamed = [
        name
        for name, sql in declared().items()
        for found in re.finditer(r"\b(FROM|JOIN)\s*(?=\()", sql.text)
        if not re.match(r"\s+AS \w+", _behind_parentheses(sql.text[found.end() :]))
    ]
    assert unnamed == []


def _behind_parentheses(text: str) -> str:
    depths = accumulate({"(": 1, ")": -1}.get(character, 0) for character in text)
    return text[next(at for at, depth in enumerate(depths) if not depth) + 1 :]


def test_a_stale_cached_name_causes_no_refusal_in_another_process() -> None:
    url = postgres.fresh_schema()
    with mqlite.open(url) as here, mqlite.open(url) as there:
        here.create_queue("q", ordering_mode="group_fifo")
        with pytest.raises(mqlite.GroupRequired):
            there.send("q", "x")
        here.delete_queue("q")
        here.create_queue("q")
        assert there.send("q", "x")
        here.create_topic("t")
        assert there.send("t", "x") == 0
        here.delete_topic("t")
        here.create_queue("t")
        assert there.stats("t").total == 0


def test_brokers_agree_on_topics() -> None:
    url = postgres.fresh_schema()
    with mqlite.open(url) as here, mqlite.open(url) as there, there.serving(tokens="off") as broker:

        def ask(path: str, method: str = "GET") -> Any:
            with closing(HTTPConnection(urlsplit(broker).netloc)) as connection:
                connection.request(method, f"/v1/topics/t{path}")
                return json.loads(connection.getresponse().read())

        here.subscribe("t", "t/s")
        assert not ask("")["data"]["paused"]
        here.pause_topic("t")
        assert ask("")["data"]["paused"]
        here.delete_topic("t")
        assert ask("/subscribers/s/claim", "POST")["code"] == "topic_not_found"


def test_queues_are_deleted_at_the_same_time() -> None:
    """Each waits until nobody else uses names, so none may use them while it waits."""
    with mqlite.open(postgres.fresh_schema()) as mq:
        names = [f"q{number}" for number in range(8)]
        for name in names:
            mq.create_queue(name)
        together(8, lambda number: mq.delete_queue(names[number]))
        assert mq.list_queues() == []


def test_a_queue_stays_while_a_transaction_sends_to_it() -> None:
    url = postgres.fresh_schema()
    waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        with mq.transaction() as tx:
            with pytest.raises(mqlite.NotFound):
                tx.send("nowhere", b"")  # is undone, with what it had locked
            tx.send("q", b"")
            deletion = start(mq.delete_queue, "q")
            eventually(lambda: deletion.done() or postgres.rows(url, waiting) != [(0,)])
        with pytest.raises(mqlite.QueueNotEmpty):
            deletion.result()


def test_a_transaction_with_a_group_lock_does_not_deadlock_with_a_completion() -> None:
    """Who holds one may wait for the line."""
    url = postgres.fresh_schema()
    waiting = """SELECT count(*) FROM pg_stat_activity
                  WHERE wait_event_type = 'Lock' AND query_start < clock_timestamp() - interval '100 ms'"""
    with mqlite.open(url) as mq:
        mq.create_queue("q", ordering_mode="strict_fifo")
        mq.send("q", b"first")
        later = mq.send("q", b"later", delay=3600)
        [first] = mq.receive("q")
        with mq.transaction() as tx:
            tx.send("q", b"last")
            completion = start(mq.complete, "q", first.seq_number, first.lock_token)
            eventually(lambda: completion.done() or postgres.rows(url, waiting) != [(0,)])
            tx.execute("SET LOCAL lock_timeout = '500ms'")  # before the server looks for deadlocks
            tx.cancel("q", later)
        completion.result()
        assert [message.body for message in mq.receive("q")] == [b"last"]


def test_a_send_blocked_on_a_group_lock_is_stored_once_after_the_commit() -> None:
    """A key of duplicate detection, and then the line."""
    url = postgres.fresh_schema()
    waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"
    with mqlite.open(url) as mq:
        mq.create_queue("q", ordering_mode="strict_fifo", dedup_window=60)
        with mq.transaction() as tx:
            tx.send("q", b"first")
            second = start(mq.send, "q", b"second", message_id="2")
            eventually(lambda: second.done() or postgres.rows(url, waiting) != [(0,)])
        assert second.result() == mq.send("q", b"second", message_id="2")
        assert mq.stats("q").total == 2


def test_a_receive_of_a_delayed_publication_can_be_undone(clock: ManualClock) -> None:
    with mqlite.open(postgres.fresh_schema(), clock=clock) as mq:
        mq.subscribe("t", "q")
        mq.publish("t", "x", delay="1s")
        clock.advance(1000)
        mq.maintain()
        assert mq.receive("q", mode="receive_and_delete", attempt_id="unheard")
        mq.do(CancelReceive(queue="q", receive_attempt_id="unheard"))
        assert [each.text for each in mq.receive("q")] == ["x"]


def test_a_connection_that_was_lost_is_forgotten(clock: ManualClock) -> None:
    def lose() -> weakref.ref[Any]:
        transaction = mq.core.store.begin()
        connection = transaction.execute("SELECT 1").connection
        connection.close()
        transaction.rollback()
        return weakref.ref(connection)

    def forgotten() -> bool:
        gc.collect()
        return lost() is None

    with mqlite.open(postgres.fresh_schema(), clock=clock) as mq:
        lost = Context().run(lose)
        mq.create_queue("q")
        eventually(forgotten)  # once the transaction's thread has ended


def test_a_job_waiter_is_woken_without_a_notification() -> None:
    url = postgres.fresh_schema()
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        with insight.add_receiver(
            mq.core.store.waiters, job_ending.job_ended_signal("job").channel
        ) as place:
            eventually(lambda: place.woken)


def test_others_begin_transactions_while_a_call_is_admitted(clock: ManualClock) -> None:
    with mqlite.open(f"{postgres.fresh_schema()}&connections=50", clock=clock) as mq:
        others = [Context().run(mq.core.store.begin)]

        def switch_threads(frame: object, event: str, argument: object) -> None:
            if event == "call":
                others.append(Context().run(mq.core.store.begin))

        admit = mq.core.store.check_usable
        sys.setprofile(switch_threads)
        try:
            admit()
        finally:
            sys.setprofile(None)
            for other in others:
                other.rollback()


def test_a_plan_for_a_small_table_does_not_last(
    clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def claim_scans() -> bool:
        mq.receive("q")
        with mq.transaction() as tx:
            claim = "SELECT name FROM pg_prepared_statements WHERE statement ~ '/\\s*WITH batch'"
            [(name,)] = tx.execute(claim).fetchall()
            plan = tx.execute(f"EXPLAIN EXECUTE {name} (0, '', 1, 0)").fetchall()
        return "Seq Scan on mqlite_messages" in str(plan)

    url = postgres.fresh_schema()
    with mqlite.open(f"{url}&connections=1", clock=clock) as mq:
        monkeypatch.setattr(store, "REPLAN_S", math.inf)
        mq.create_queue("q")
        mq.send("q", "x")
        postgres.rows(url, "ALTER TABLE mqlite_messages SET (autovacuum_enabled = off)")
        postgres.rows(url, "ANALYZE mqlite_messages")
        with mq.transaction() as tx:
            tx.execute("SET plan_cache_mode = force_generic_plan")
        for _ in range(6):  # from the fifth time on it is prepared
            mq.receive("q")
        mq.send_batch("q", ["x"] * 5000)
        monkeypatch.setattr(store, "REPLAN_S", 1e-9)
        assert not claim_scans()


EXIT_IN_A_TRANSACTION = """
import sys, mqlite
mq = mqlite.open(sys.argv[1])
mq.subscribe("t", "s")
for _ in range(3):
    mq.publish_batch("t", [b""] * 1000, wait=False)
left_open = mq.transaction()
left_open.__enter__()
"""


def test_buffered_messages_are_written_at_an_exit_inside_a_transaction() -> None:
    url = postgres.fresh_schema()
    command = [sys.executable, "-c", EXIT_IN_A_TRANSACTION, url]
    subprocess.run(command, check=True, timeout=PATIENCE_S)
    with mqlite.open(url) as mq:
        assert mq.stats("s").active == 3000
