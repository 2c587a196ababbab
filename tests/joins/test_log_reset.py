"""On a SQLite with the WAL-reset bug, unprepared connections cause a warning."""

from __future__ import annotations

import gc
import logging
import sqlite3
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest
from sqlalchemy import create_engine

import mqlite
from mqlite.stores.sqlite import connection_state, wal_reset_bug

from .helpers import noticed
from .modes import alchemy_caller, async_alchemy_caller, django_caller, sqlite3_caller


@pytest.fixture(autouse=True)
def affected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal_reset_bug, "has_wal_reset_bug", lambda version: True)


@pytest.fixture(autouse=True)
def prepared_before(monkeypatch: pytest.MonkeyPatch) -> None:
    """Connections that another test has left behind are none of this test's."""
    left = connection_state._states.copy()
    for known in left.values():
        monkeypatch.setattr(known, "is_configured", False)


def warned(mq: mqlite.Embedded, caplog: pytest.LogCaptureFixture) -> bool:
    noticed(mq)
    shown = any("WAL-reset" in warning for warning in mq.status().warnings)
    assert caplog.text.count("WAL-reset") == int(shown)
    return shown


@pytest.fixture
def raw(path: Path, mq: mqlite.Embedded, resources: ExitStack) -> sqlite3.Connection:
    return resources.enter_context(closing(sqlite3.connect(path)))


def test_an_unprepared_connection_is_warned_about_once(
    mq: mqlite.Embedded, raw: sqlite3.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    assert not warned(mq, caplog)
    for number in range(3):
        with raw:
            raw.execute("INSERT INTO orders VALUES (?)", (number,))
        assert warned(mq, caplog)


@pytest.mark.parametrize("way", ["join", "outbox"])
def test_a_send_on_an_unprepared_connection_warns(
    mq: mqlite.Embedded, raw: sqlite3.Connection, caplog: pytest.LogCaptureFixture, way: str
) -> None:
    with raw:
        {"join": mq.join, "outbox": mqlite.outbox}[way](raw).send("q", b"x")
    assert warned(mq, caplog)


def test_prepared_connections_do_not_warn(
    mq: mqlite.Embedded, path: Path, resources: ExitStack, caplog: pytest.LogCaptureFixture
) -> None:
    for connect in (
        partial(sqlite3_caller, configured=True),
        partial(alchemy_caller, configured=True),
        partial(django_caller, configured=True),
        async_alchemy_caller,
    ):
        writing = connect(path, resources)
        with writing.transaction():
            writing.order(1)
        assert not warned(mq, caplog)
        sending = connect(path, resources)
        with sending.transaction():
            sending.outbox().send("q", b"x")
        assert not warned(mq, caplog)


def test_a_send_with_autocheckpoint_off_stops_warnings_until_it_is_on_again(
    mq: mqlite.Embedded, raw: sqlite3.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    # As another process would; this one knows of no prepared connection.
    raw.execute("PRAGMA wal_autocheckpoint = 0")
    with raw:
        mqlite.outbox(raw).send("q", b"x")
    assert not warned(mq, caplog)
    with raw:
        raw.execute("INSERT INTO orders VALUES (1)")
    assert not warned(mq, caplog)
    raw.execute("PRAGMA wal_autocheckpoint = 1000")
    with raw:
        mqlite.outbox(raw).send("q", b"x")
    assert warned(mq, caplog)


def test_an_engine_is_trusted_before_it_has_a_connection(
    mq: mqlite.Embedded, raw: sqlite3.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    """As of a worker that has imported the web application's module."""
    engine = create_engine("sqlite://")
    mqlite.configure(engine)
    with raw:
        raw.execute("INSERT INTO orders VALUES (1)")
    assert not warned(mq, caplog)


def test_a_rollback_is_no_commit(
    mq: mqlite.Embedded, raw: sqlite3.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    mq.join(raw).send("q", b"never")
    raw.rollback()
    assert not warned(mq, caplog)


def test_a_sqlite_without_the_bug_does_not_warn(
    mq: mqlite.Embedded,
    raw: sqlite3.Connection,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(wal_reset_bug, "has_wal_reset_bug", lambda version: False)
    with caplog.at_level(logging.DEBUG), raw:
        mq.join(raw).send("q", b"x")
    assert not warned(mq, caplog)


def test_a_closed_connection_is_forgotten(path: Path, mq: mqlite.Embedded) -> None:
    gc.collect()
    before = len(connection_state._states)
    for _ in range(3):
        with closing(sqlite3.connect(path)) as connection:
            mqlite.configure(connection)
            assert len(connection_state._states) == before + 1
            assert connection_state.has_configured_connection()
        assert len(connection_state._states) == before
