"""A call that waits for its own thread's lock times out with an error that names the fix."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import mqlite
from support import insight
from support.patience import eventually, start

from .helpers import bodies
from .modes import MODES, Caller

CURE = r"mq\.join\(connection\), or end the transaction first"


def in_transaction(mq: mqlite.Embedded) -> None:
    with mq.transaction() as tx:
        tx.send("q", b"never")


CALLS: dict[str, Callable[[mqlite.Embedded], Any]] = {
    "send": lambda mq: mq.send("q", b"never"),
    "receive": lambda mq: mq.receive("q", wait="20s"),
    "create": lambda mq: mq.create_queue("never"),
    "transaction": in_transaction,
}


def test_the_timeout_of_every_call_explains_the_fix(mq: mqlite.Embedded, path: Path) -> None:
    mq.send("q", b"waits")  # an empty receive needs no lock
    with closing(sqlite3.connect(path, isolation_level=None)) as raw:
        raw.execute("BEGIN IMMEDIATE")
        # All at once: each waits for as long as if it were alone.
        others = [start(call, mq) for call in CALLS.values()]
        broadcast = start(mq.broadcast, "prices")
        with pytest.raises(mqlite.Unavailable, match=CURE) as refused:
            mq.send("q", b"never")
        assert refused.value.reason == "database_locked"
        for other in others:
            with pytest.raises(mqlite.Unavailable, match=CURE):
                other.result()
        with pytest.raises(mqlite.Unavailable, match="broadcast after the commit") as refused:
            broadcast.result()
        assert (refused.value.reason, refused.value.retry_after) == ("database_locked", 1)
        assert "join" not in str(refused.value)
        raw.execute("COMMIT")
    mq.send("q", b"free")
    assert bodies(mq) == [b"waits", b"free"]
    assert [queue.name for queue in mq.list_queues()] == ["q"]


def test_the_timeout_of_every_async_call_explains_the_fix(path: Path) -> None:
    async def in_async_transaction(mq: mqlite.AsyncEmbedded) -> None:
        async with mq.transaction() as tx:
            await tx.send("q", b"never")

    async def scenario() -> None:
        async with await mqlite.open_async(path) as mq:
            await mq.create_queue("q")
            with closing(sqlite3.connect(path, isolation_level=None)) as raw:
                raw.execute("BEGIN IMMEDIATE")
                calls = (
                    mq.send("q", b"never"),
                    mq.receive("q", wait="20s"),
                    in_async_transaction(mq),
                    in_async_transaction(mq),
                )
                for outcome in await asyncio.gather(*calls, return_exceptions=True):
                    with pytest.raises(mqlite.Unavailable, match=CURE):
                        raise outcome  # type: ignore[misc]
                raw.execute("COMMIT")
            await mq.send("q", b"free")
            [message] = await mq.receive("q", max_messages=9)
            assert message.body == b"free"

    asyncio.run(scenario())


@pytest.mark.parametrize("mode", MODES, indirect=True, ids=lambda mode: mode.name)
def test_the_timeout_explains_the_fix_after_a_join_too(mq: mqlite.Embedded, caller: Caller) -> None:
    with caller.transaction():
        caller.join(mq).send("q", b"joined")
        with pytest.raises(mqlite.Unavailable, match=CURE):
            mq.core.store.begin(timeout=0.1)
        caller.order(1)
    assert bodies(mq) == [b"joined"]


def test_a_lock_that_comes_free_in_time_is_waited_for(mq: mqlite.Embedded, path: Path) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as raw:
        raw.execute("BEGIN IMMEDIATE")
        patient = start(mq.send, "q", b"patient")
        eventually(lambda: insight.held_up(mq.core.store))
        raw.execute("COMMIT")
        patient.result()
    assert bodies(mq) == [b"patient"]
