"""A file that an earlier version has written, with the requests that were under way."""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from hashlib import blake2b
from pathlib import Path

import pytest
from msgspec import msgpack

import mqlite
from mqlite.embedded import Embedded
from mqlite.engine.migrations import CREATE_LEDGER_TABLES, load_migrations
from mqlite.types.messages import ReceiveMode

ROWS = Path(__file__).with_name("written_at_migration_2.sql")
WRITTEN_AT = 1_800_000_000_000


@pytest.fixture
def earlier(path: Path) -> Path:
    schema = "".join(each.script for each in load_migrations()[:2])
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(
            f"BEGIN; {CREATE_LEDGER_TABLES} {schema} {ROWS.read_text()} COMMIT;"
        )
    return path


@pytest.fixture
def mq(earlier: Path) -> Iterator[Embedded]:
    with mqlite.open(earlier, clock=mqlite.ManualClock(WRITTEN_AT)) as opened:
        yield opened


def test_messages_keep_their_state_across_the_upgrade(mq: Embedded) -> None:
    assert mq.send("orders", "behind", group_id="g", message_id="behind") == 3
    assert mq.receive("orders") == []
    mq.receive("orders", attempt_id="locked")[0].complete()
    assert [each.text for each in mq.receive("orders")] == ["behind"]
    mq.publish("events", "later", subject="us")
    assert [each.text for each in mq.peek("eu")] == ["event"]
    assert [each.state for each in mq.peek("all")] == ["dead_lettered", "active"]


@pytest.mark.parametrize(
    ("attempt", "mode"), [("locked", "peek_lock"), ("taken", "receive_and_delete")]
)
def test_a_receive_is_replayed_across_the_upgrade(
    mq: Embedded, attempt: str, mode: ReceiveMode
) -> None:
    for _ in range(2):
        [message] = mq.receive("orders", attempt_id=attempt, mode=mode)
        assert message.text == attempt


def test_a_completion_is_replayed_across_the_upgrade(earlier: Path) -> None:
    digest = blake2b(msgpack.encode((1, 9, "token", "completed")), digest_size=16).digest()
    with closing(sqlite3.connect(earlier)) as connection, connection:
        connection.execute("INSERT INTO mqlite_receipts VALUES (9, ?, ?)", (digest, WRITTEN_AT + 1))
    with mqlite.open(earlier, clock=mqlite.ManualClock(WRITTEN_AT)) as mq:
        mq.complete("orders", 9, "token")
        results = mq.complete_batch("orders", [(9, "token"), (9, "other")])
        assert [each.ok for each in results] == [True, False]
        with pytest.raises(mqlite.LockLost):
            mq.complete("orders", 9, "other")


def test_long_ids_are_recognized_across_the_upgrade(earlier: Path) -> None:
    long = "é" * 300
    with closing(sqlite3.connect(earlier)) as connection, connection:
        connection.execute("UPDATE mqlite_dedup SET key = ? WHERE key = 'behind'", (long,))
        connection.execute(
            "UPDATE mqlite_attempts SET attempt_id = ? WHERE mode = 'peek_lock'", (long,)
        )
    with mqlite.open(earlier, clock=mqlite.ManualClock(WRITTEN_AT)) as mq:
        assert mq.send("orders", "behind", group_id="g", message_id=long) == 3
        with pytest.raises(mqlite.DedupConflict):
            mq.send("orders", "other", group_id="g", message_id=long)
        for _ in range(2):
            assert [each.text for each in mq.receive("orders", attempt_id=long)] == ["locked"]


def test_an_upgrade_that_fails_at_its_end_leaves_the_file_to_the_earlier_version(
    earlier: Path,
) -> None:
    with closing(sqlite3.connect(earlier)) as connection:
        connection.execute(
            "CREATE TRIGGER failing BEFORE INSERT ON mqlite_ledger"
            f" WHEN new.version = {len(load_migrations())} BEGIN SELECT raise(ABORT, 'at its end'); END"
        )
        before = list(connection.iterdump())
    with pytest.raises(mqlite.SchemaMismatch, match="changed nothing: at its end"):
        mqlite.open(earlier)
    with closing(sqlite3.connect(earlier)) as connection:
        assert list(connection.iterdump()) == before


def test_only_an_open_that_upgrades_logs_an_upgrade(
    earlier: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "mqlite")
    for database in (earlier, earlier, earlier.with_name("new.db")):
        mqlite.open(database).close()
    [told] = [text for text in caplog.messages if "upgraded" in text]
    assert f"from migration 2 to {len(load_migrations())}" in told
