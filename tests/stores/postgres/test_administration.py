"""PostgreSQL for operators: clocks, role privileges, URLs and blocking sessions."""

from __future__ import annotations

import os
import re
import time
import traceback
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg
import pytest

import mqlite
from cli.conftest import Run, cli
from faults.brokers import TOKEN, BrokerProcess
from mqlite.errors import SchemaMismatch
from mqlite.stores.postgres.clock import DatabaseClock
from mqlite.stores.postgres.location import parse_location
from support import postgres
from support.patience import eventually

__all__ = ["cli"]

HOUR_MS = 3_600_000
PAGE = Path(__file__).parents[3] / "docs/postgresql.md"
_DROP_FUNCTIONS = """
    DO $$ BEGIN EXECUTE (
        SELECT string_agg('DROP FUNCTION ' || oid::regprocedure, ';') FROM pg_proc
         WHERE proname = 'mqlite_send' AND pronamespace = 'mqlite'::regnamespace);
    END $$
"""


def test_brokers_whose_clocks_are_wrong_agree() -> None:
    url = postgres.fresh_schema()
    with (
        BrokerProcess(url, shift_ms=HOUR_MS) as early,
        BrokerProcess(url, shift_ms=-HOUR_MS) as late,
        mqlite.connect(early.url, token=TOKEN) as here,
        mqlite.connect(late.url, token=TOKEN) as there,
    ):
        here.create_queue("q", lock_duration="1m")
        here.send("q", "x")
        [message] = there.receive("q")
        assert here.receive("q", wait="100ms") == []  # where an hour more has passed
        message.renew()
        message.complete()
        there.send("q", "y", at=datetime.now(UTC) + timedelta(seconds=0.2))
        assert [message.text for message in here.receive("q", wait="20s")] == ["y"]


def test_a_restricted_role_works_once_the_owner_has_migrated(
    cli: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As the documentation sets it up."""
    [script] = re.findall(r"```sql\n(.*?)```", PAGE.read_text(), re.DOTALL)
    with psycopg.connect(postgres.server(), autocommit=True) as control:
        control.execute(script)
    owner = postgres.server().replace("user=postgres", "user=mqlite_owner") + "&schema=mqlite"
    program = owner.replace("mqlite_owner", "mqlite_app")
    with pytest.raises(SchemaMismatch, match="run `mqlite migrate` as its owner"):
        mqlite.open(program)
    with pytest.raises(SchemaMismatch, match=r"may not create them: grant it CREATE.*for database"):
        mqlite.open(f"{program}_missing")
    monkeypatch.setenv("MQLITE_DB", owner)
    assert cli("migrate").code == 0
    with mqlite.open(program) as mq:
        mq.create_queue("q", ordering_mode="group_fifo", dedup_window="1h")
        mq.send("q", "x", group_id="1", message_id="1")
        [message] = mq.receive("q")
        message.complete()
        mq.create_topic("orders", retain="1h")
        mq.send("orders", "early")
        mq.subscribe("orders", "late", since="1h")  # It reserves sequence numbers.
        assert [each.text for each in mq.peek("late")] == ["early"]
        mq.maintain()
        assert mq.examine() == []
        assert mq.status().warnings == []
        with pytest.raises(
            mqlite.Unavailable, match=r"the role lacks a required privilege.*vacuum"
        ):
            mq.vacuum()
    with psycopg.connect(postgres.server(), autocommit=True) as control:
        control.execute(_DROP_FUNCTIONS)  # another version may have others beside the same tables
    with mqlite.open(program) as mq:
        assert mq.stats("q").total == 0


def test_the_status_names_the_session_that_keeps_dead_rows_alive() -> None:
    url = postgres.fresh_schema()
    with mqlite.open(url) as mq, psycopg.connect(postgres.server()) as report:
        postgres.rows(url, "ALTER TABLE mqlite_messages SET (autovacuum_enabled = false)")
        report.execute("SET application_name = 'monthly report'")
        report.execute("DECLARE rows CURSOR FOR SELECT generate_series(1, 10)")
        mq.create_queue("q")
        for _ in range(21):  # each message leaves two dead rows
            mq.send_batch("q", [b"x"] * 250)
            mq.complete_batch("q", mq.receive("q", max_messages=250))
        assert mq.status().warnings == []
        mq.vacuum()
        eventually(lambda: mq.status().warnings)  # before PostgreSQL 15, statistics come late
        [warning] = mq.status().warnings
        assert f"process {report.info.backend_pid} (user postgres, monthly report)" in warning
        assert "keeps the server from removing" in warning
        report.rollback()
        mq.vacuum()
        eventually(lambda: mq.status().warnings == [])


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://app:hunter2%zz@db/app",
        "postgresql://app:hunter/2@db/app",
        "postgresql://app:1/hunter2@db/app",
        "postgresql://app:hunter2@db/app?colour=hunter2",
        "postgresql://app:hunter2@db:hunter2/app",
        "postgresql://app:hunter2@db/app?schema=Hunter2",
        " postgresql://app:hunter2@db/app?colour=hunter2",
        "'postgresql://app:hunter2@db/app?colour=hunter2'",
        "POSTGRESQL://app:hunter2@db/app?colour=hunter2",
        "postgresql+psycopg://app:hunter2@db/app?colour=hunter2",
        "postgresql:app:hunter2@db/app",
        "host=db dbname=app password=hunter2",
    ],
)
def test_a_wrong_url_is_refused_without_repeating_it(url: str) -> None:
    with pytest.raises(mqlite.InvalidArgument) as refused:
        mqlite.open(url)
    assert "unter" not in "".join(traceback.format_exception(refused.value))


def test_the_encoding_of_the_environment_is_not_that_of_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PGCLIENTENCODING", "LATIN1")
    with mqlite.open(postgres.fresh_schema() + "&client_encoding=LATIN1") as mq:
        mq.create_queue("q")
        mq.send("q", "x", subject="ü €")
        assert mq.peek("q")[0].subject == "ü €"


def test_a_url_has_all_that_libpq_takes() -> None:
    """Several hosts, escaped words, a password with a question mark, other parameters."""
    location = parse_location(
        "postgresql://app:hunter2?@one:5433,[::1]:5434/my%2Fdb?sslmode=verify-full&schema=s"
        "&application_name=a+b&connections=3"
    )
    assert str(location) == "postgresql://one:5433,::1:5434/my%2Fdb?schema=s"
    assert "hunter2" not in repr(location)
    assert location.pool_size == 3
    assert location.parameters["password"] == "hunter2?"
    assert location.parameters["sslmode"] == "verify-full"
    assert location.parameters["application_name"] == "a+b"


def test_connections_set_an_application_name() -> None:
    with mqlite.open(postgres.fresh_schema()) as mq:
        mq.create_queue("q")
        [(names,)] = postgres.rows(
            postgres.server() + "&schema=public",
            "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE ?",
            f"mqlite % {os.getpid()}@%",
        )
        assert names


def test_slow_responses_do_not_move_a_correct_clock():
    with psycopg.connect(postgres.server(), autocommit=True) as connection:

        class Busy:
            def execute(self, sql):
                cursor = connection.execute(sql)
                time.sleep(0.1)
                return cursor

        clock = DatabaseClock()
        clock.measure(Busy())
    before, now, after = time.time() * 1000, clock.now(), time.time() * 1000
    assert before - 25 < now < after + 25  # the middle of a response is 50 ms off
