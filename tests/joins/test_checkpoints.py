"""With no busy worker, mqlite bounds the write-ahead log without failing the application's statements."""

from __future__ import annotations

import sqlite3
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import mqlite
from mqlite.clock import ManualClock
from mqlite.stores.sqlite.connection import open_extra_writer
from mqlite.stores.sqlite.location import SqliteLocation, wal_path_of
from mqlite.stores.sqlite.maintenance import checkpoints
from mqlite.stores.sqlite.maintenance.checkpoints import checkpoint_without_write_lock
from mqlite.stores.sqlite.transactions import wal_limit
from support import insight
from support.patience import PATIENCE_S, eventually

from .helpers import noticed
from .modes import alchemy_caller, django_caller

LIMIT = 200_000
INSERT = "INSERT INTO rows VALUES (zeroblob(20000))"


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(wal_limit, "_watched_wals", {})
    monkeypatch.setattr(wal_limit, "_LARGE_WAL_BYTES", LIMIT)
    monkeypatch.setattr(wal_limit, "_BLOCK_WRITERS_AT_BYTES", 2 * LIMIT)
    monkeypatch.setattr(wal_limit, "_MQLITE_AUTOCHECKPOINT_PAGES", LIMIT // 4096)
    monkeypatch.setattr(wal_limit, "_ASSUME_OTHER_WRITERS_S", float("inf"))
    monkeypatch.setattr(wal_limit, "_SIZE_CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(wal_limit, "_PAUSE_AFTER_NO_PROGRESS_S", 0)
    path = tmp_path / "unattended.db"
    with mqlite.open(path, synchronous="OFF") as mq:
        mq.create_queue("q")
        with mq.transaction() as tx:
            tx.execute("CREATE TABLE rows (data)")
    return path


@pytest.mark.parametrize("library", ["django", "sqlalchemy"])
def test_transactions_that_read_first_succeed_and_the_log_stays_small(
    file: Path, resources: ExitStack, library: str
) -> None:
    if library == "django":
        caller = django_caller(file, resources, configured=True, transaction_mode="DEFERRED")
    else:
        caller = alchemy_caller(file, resources, configured=True)
    for _ in range(25):
        with caller.transaction():
            caller.execute("SELECT count(*) FROM rows")
            caller.execute(INSERT)
            caller.outbox().send("q", b"x")
    assert wal_path_of(file).stat().st_size < 2 * LIMIT


def send(connection: sqlite3.Connection) -> None:
    with connection:
        connection.execute(INSERT)
        mqlite.outbox(connection).send("q", b"x")


def connect(file: Path, resources: ExitStack) -> sqlite3.Connection:
    connection = resources.enter_context(closing(sqlite3.connect(file, timeout=PATIENCE_S)))
    mqlite.configure(connection)
    connection.execute("PRAGMA synchronous = OFF")
    return connection


def test_a_sqlite3_loop_that_sends_succeeds_and_the_log_stays_small(
    file: Path, resources: ExitStack
) -> None:
    connection = connect(file, resources)
    for _ in range(15):
        for _ in connection.execute("SELECT name FROM sqlite_master LIMIT 2"):
            send(connection)
    assert wal_path_of(file).stat().st_size < 2 * LIMIT


def test_with_a_second_writer_no_connection_checkpoints_but_the_log_is_reset(
    file: Path, resources: ExitStack
) -> None:
    def salt() -> bytes:
        return wal_path_of(file).read_bytes()[16:24]

    both = first, second = connect(file, resources), connect(file, resources)
    for connection in (*[first] * 10, second, first, second):
        send(connection)
    assert [each.execute("PRAGMA wal_autocheckpoint").fetchone() for each in both] == [(0,), (0,)]
    before = salt()
    eventually(lambda: send(first) or send(second) or salt() != before)


@pytest.mark.parametrize("outrun", [False, True])
def test_an_idle_queue_takes_the_lock_for_a_checkpoint_only_if_writers_outrun_it(
    file: Path, resources: ExitStack, monkeypatch: pytest.MonkeyPatch, outrun: bool
) -> None:
    monkeypatch.setattr(checkpoints, "CHECKPOINT_BYTES", LIMIT)
    if outrun:
        monkeypatch.setattr(checkpoints, "_FORCE_RESET_BYTES", LIMIT)
    mq = resources.enter_context(mqlite.open(file, clock=ManualClock(), synchronous="OFF"))
    mq.maintain()
    mq.maintain()
    connection = connect(file, resources)
    probe = resources.enter_context(closing(sqlite3.connect(file, check_same_thread=False)))
    locked = []

    def read_then_write(_: str) -> None:
        try:
            probe.execute("BEGIN")
            probe.execute("SELECT count(*) FROM rows").fetchall()
            probe.execute(INSERT)
        except sqlite3.OperationalError:
            locked.append(True)
        probe.rollback()

    insight.housekeeper(mq.core.store)._checkpoint_connection.set_trace_callback(read_then_write)
    with connection:
        connection.executemany(INSERT, [()] * 20)
    noticed(mq)
    mq.maintain()
    assert file.stat().st_size > 2 * LIMIT
    assert any(locked) == outrun


def test_a_checkpoint_without_the_lock_lets_writers_continue_but_not_reset_the_log(
    file: Path, resources: ExitStack
) -> None:
    """A reset during the copy is what SQLite's WAL-reset bug needs."""
    guard, second, writer = (
        resources.enter_context(closing(open_extra_writer(SqliteLocation(file)))) for _ in range(3)
    )

    class Overtaken:
        def execute(self, sql: str) -> sqlite3.Cursor:
            writer.execute(sql).fetchall()
            writer.execute(INSERT)
            return second.execute(sql)

    writer.execute(INSERT)
    header = wal_path_of(file).read_bytes()[:32]
    frames, copied = checkpoint_without_write_lock(guard, Overtaken())
    assert 0 < copied < frames
    assert wal_path_of(file).read_bytes()[:32] == header
