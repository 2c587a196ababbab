"""On a prepared connection, a transaction that has only read blocks no writer and can write."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import django.db
import pytest
import sqlalchemy
from sqlalchemy import orm

import mqlite
from support.patience import PATIENCE_S

from .helpers import Undo, bodies
from .modes import MODES, NO_AUTOCOMMIT, Caller, alchemy_engine, django_alias, django_caller
from .test_processes import Process

PREPARED = {
    mode.name: mode
    for mode in MODES
    if mode.name in ("sqlite3-configured", "aiosqlite", "sqlalchemy-async", "django-configured")
    or (mode.name.startswith("sqlalchemy-") and mode.name.endswith("-configured"))
}
Rows = list[tuple[Any, ...]]


@pytest.fixture
def other(path: Path, mq: mqlite.Embedded) -> Iterator[sqlite3.Connection]:
    """Somebody else, who waits for the lock: the queue itself takes it now and then."""
    with closing(sqlite3.connect(path, timeout=PATIENCE_S, isolation_level=None)) as connection:
        yield connection


def write_on(other: sqlite3.Connection) -> None:
    other.execute("DELETE FROM orders WHERE id = 99")


def is_locked(other: sqlite3.Connection) -> bool:
    other.execute("PRAGMA busy_timeout = 0")
    try:
        write_on(other)
    except sqlite3.OperationalError:
        return True
    finally:
        other.execute(f"PRAGMA busy_timeout = {PATIENCE_S * 1000:.0f}")
    return False


@pytest.mark.parametrize("mode", PREPARED.values(), indirect=True, ids=list(PREPARED))
def test_a_reading_transaction_blocks_no_writer_and_can_still_write(
    mq: mqlite.Embedded, caller: Caller, other: sqlite3.Connection
) -> None:
    ways: dict[str, Callable[[], object]] = {
        "join": lambda: caller.join(mq).send("q", b"join"),
        "outbox": lambda: caller.outbox().send("q", b"outbox"),
        "row": lambda: caller.order(2),
    }
    for way, write in ways.items():
        with caller.transaction():
            [(before,)] = caller.execute("SELECT count(*) FROM orders")
            other.execute("INSERT INTO orders VALUES (1)")
            mq.send("q", f"before {way}")
            write()
            assert is_locked(other)
            [(now,)] = caller.execute("SELECT count(*) FROM orders WHERE id = 1")
            assert now == before + 1
    assert bodies(mq) == [b"before join", b"join", b"before outbox", b"outbox", b"before row"]


@pytest.mark.slow
def test_processes_write_during_long_reading_transactions(
    mq: mqlite.Embedded, path: Path, resources: ExitStack
) -> None:
    mq.create_queue("orders")
    readers = [mode.connect(path, resources) for mode in PREPARED.values()]
    with ExitStack() as reading:
        for reader in readers:
            reading.enter_context(reader.transaction())
            assert reader.execute("SELECT count(*) FROM orders") == [(0,)]
        senders = [Process("sender.py", name, path, 1, 9) for name in PREPARED if "-" in name]
        for sender in senders:
            resources.callback(sender.kill)
        assert [sender.result() for sender in senders] == [[1, 2, 4, 5, 7, 8]] * len(senders)
        for reader in readers:
            [(found,)] = reader.execute("SELECT count(*) FROM orders")
            assert found == 6 * len(senders)
    for reader in readers:
        with reader.transaction():
            reader.execute("SELECT count(*) FROM orders")
            reader.outbox().send("q", b"x")
    assert len(bodies(mq)) == len(readers)


@pytest.fixture
def engine(path: Path, mq: mqlite.Embedded, resources: ExitStack) -> Any:
    return alchemy_engine(path, resources, configured=True)


def test_sqlalchemy_can_lock_before_it_reads(engine: Any, other: sqlite3.Connection) -> None:
    table = sqlalchemy.table("orders", sqlalchemy.column("id"))
    with orm.Session(engine) as session, session.begin():
        session.execute(sqlalchemy.select(table))
        write_on(other)
        session.execute(sqlalchemy.select(table).with_for_update())
        assert is_locked(other)
    write_on(other)


@pytest.mark.skipif(bool(NO_AUTOCOMMIT), reason=NO_AUTOCOMMIT)
def test_a_reading_transaction_can_write_when_the_driver_begins_it(
    path: Path, mq: mqlite.Embedded, resources: ExitStack
) -> None:
    engine = alchemy_engine(path, resources, configured=True, autocommit=False)
    with engine.begin() as connection:
        connection.exec_driver_sql("SELECT * FROM orders")
        mq.send("q", b"between")
        mq.join(connection).send("q", b"joined")
    assert bodies(mq) == [b"between", b"joined"]


@pytest.mark.parametrize(
    "sql",
    [
        "CREATE TABLE more (id)",
        "WITH one AS (SELECT 1 AS id) INSERT INTO orders SELECT id FROM one",
        "-- why\n/* and\nwhen */ insert into orders values (1)",
        "REPLACE INTO orders VALUES (1)",
    ],
)
def test_every_writing_statement_is_in_the_transaction(
    engine: Any, other: sqlite3.Connection, sql: str
) -> None:
    before = "\n".join(other.iterdump())
    with suppress(Undo), engine.begin() as connection:
        connection.exec_driver_sql(sql)
        assert is_locked(other)
        raise Undo
    assert "\n".join(other.iterdump()) == before


@pytest.mark.parametrize("sql", ["WITH one AS (SELECT 1) SELECT * FROM one", "PRAGMA user_version"])
def test_a_reading_statement_takes_no_lock(
    engine: Any, other: sqlite3.Connection, sql: str
) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql(sql)
        write_on(other)


def test_an_open_cursor_blocks_no_writer(
    engine: Any, mq: mqlite.Embedded, other: sqlite3.Connection
) -> None:
    other.execute("INSERT INTO orders VALUES (1), (2), (3)")
    with engine.begin() as connection:
        for (number,) in connection.exec_driver_sql("SELECT id FROM orders ORDER BY id"):
            if number == 1:
                mq.send("q", "between")
            mq.join(connection).send("q", str(number))
    assert bodies(mq) == [b"between", b"1", b"2", b"3"]


def test_django_keeps_its_own_ways(
    path: Path, mq: mqlite.Embedded, resources: ExitStack, other: sqlite3.Connection
) -> None:
    alias = django_alias(path, resources)
    connection = django.db.connections[alias]
    seen = []

    def see(execute: Any, sql: str, *rest: Any) -> Any:
        seen.append(sql)
        return execute(sql, *rest)

    with connection.execute_wrapper(see):
        mqlite.configure(connection)
        mqlite.configure(connection)
    with django.db.transaction.atomic(alias), connection.cursor() as cursor:
        cursor.execute("SELECT 1")
        write_on(other)
        # It can switch foreign keys off only outside of a transaction, and asks.
        assert not connection.disable_constraint_checking()
    with django.db.transaction.atomic(alias), connection.cursor() as cursor:
        cursor.execute("BEGIN IMMEDIATE")
        assert is_locked(other)
    assert seen == []
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO orders VALUES (1)")
        write_on(other)
    assert connection.disable_constraint_checking()


def test_django_locks_at_begin_in_immediate_transaction_mode(
    path: Path, mq: mqlite.Embedded, resources: ExitStack, other: sqlite3.Connection
) -> None:
    caller = django_caller(path, resources, configured=True, transaction_mode="IMMEDIATE")
    with caller.transaction():
        assert is_locked(other)
