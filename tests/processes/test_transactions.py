"""Transactions on a file that others have open too. What a transaction promises is in `tests/joins`."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import aiosqlite
import pytest

import mqlite
from mqlite.stores.sqlite import process_watcher
from support.patience import eventually, start


@pytest.fixture
def path(tmp_path: Path) -> Iterator[Path]:
    """A file that is open already."""
    with mqlite.open(tmp_path / "mq.db") as first:
        first.create_queue("q")
        yield tmp_path / "mq.db"


def test_a_joined_transaction_settles_and_sends(path: Path) -> None:
    with mqlite.open(path) as mq, closing(sqlite3.connect(path)) as connection:
        mq.send("q", "incoming")
        [incoming] = mq.receive("q")
        waiting = start(mq.receive, "q", wait="20s")
        with connection:
            connection.execute("BEGIN IMMEDIATE")
            joined = mq.join(connection)
            joined.complete("q", incoming.seq_number, incoming.lock_token)
            joined.send("q", "outgoing")
        assert [message.text for message in waiting.result()] == ["outgoing"]
        assert mq.stats("q").total == 1


def test_an_async_joined_transaction_settles_and_sends(path: Path) -> None:
    async def scenario() -> None:
        async with await mqlite.open_async(path) as mq, aiosqlite.connect(path) as connection:
            await mq.send("q", "incoming")
            [incoming] = await mq.receive("q")
            await connection.execute("BEGIN IMMEDIATE")
            joined = mq.join(connection)
            await joined.complete("q", incoming.seq_number, incoming.lock_token)
            await joined.send("q", "outgoing")
            await connection.commit()
            [outgoing] = await mq.receive("q", wait="20s")
            assert (outgoing.text, (await mq.stats("q")).total) == ("outgoing", 1)

    asyncio.run(scenario())


def outbox(path: Path, _: mqlite.Embedded) -> None:
    with closing(sqlite3.connect(path)) as connection, connection:
        mqlite.outbox(connection).send("q", "x")


def joined(path: Path, mq: mqlite.Embedded) -> None:
    with closing(sqlite3.connect(path)) as connection, connection:
        mq.join(connection).send("q", "x")


def transaction(_: Path, mq: mqlite.Embedded) -> None:
    with mq.transaction() as tx:
        tx.send("q", "x")


@pytest.mark.parametrize("send", [outbox, joined, transaction])
@pytest.mark.realtime
def test_a_commit_wakes_a_receiver(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, send: Callable[[Path, mqlite.Embedded], None]
) -> None:
    """Neither the regular poll nor the end of the receiver's wait comes in time to help."""
    monkeypatch.setattr(process_watcher, "POLL_INTERVAL_S", 1_000)
    monkeypatch.setattr(process_watcher, "FAST_POLL_DURATION_S", 1_000)  # A commit may be slow.
    path = tmp_path / "mq.db"
    with mqlite.open(path) as first:
        first.create_queue("q")
        with mqlite.open(path) as mq:
            for _ in range(2):
                waiting = start(first.receive, "q", wait="20s")
                eventually(first.core.store.waiters.active_channels)
                send(path, mq)
                assert [message.text for message in waiting.result(15)] == ["x"]


def test_a_transaction_is_refused_when_the_file_is_gone(path: Path) -> None:
    with mqlite.open(path) as mq:
        with mq.transaction() as tx:
            tx.send("q", "kept")
        del tx
        path.rename(path.with_name("moved.db"))
        mq.maintain()
        with pytest.raises(mqlite.Unavailable), mq.transaction():
            pass
        path.with_name("moved.db").rename(path)
        mq.maintain()
        assert mq.stats("q").total == 1


def test_transactions_and_joins_are_refused_after_close(path: Path) -> None:
    mq = mqlite.open(path)
    mq.close()
    mq.close()
    with pytest.raises(mqlite.Closed), mq.transaction():
        pass
    with closing(sqlite3.connect(path)) as connection, pytest.raises(mqlite.Closed):
        mq.join(connection)
