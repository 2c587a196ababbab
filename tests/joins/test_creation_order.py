"""The application and the queue share a file, and either may be the first to make tables in it."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import mqlite

from .modes import Aiosqlite, Caller, alchemy_caller, async_alchemy_caller, django_caller


@pytest.mark.parametrize(
    "connect",
    [
        lambda path, resources: alchemy_caller(path, resources, configured=True),
        async_alchemy_caller,
        lambda path, resources: django_caller(path, resources, configured=True),
        Aiosqlite,
    ],
    ids=["sqlalchemy", "sqlalchemy-async", "django", "aiosqlite"],
)
def test_the_queue_can_be_added_to_a_file_that_an_application_is_using(
    path: Path, resources: ExitStack, connect: Callable[[Path, ExitStack], Caller]
) -> None:
    caller = connect(path, resources)
    with caller.transaction():
        caller.execute("CREATE TABLE orders (id INTEGER)")
    with caller.transaction():
        caller.execute("SELECT * FROM orders")
        with mqlite.open(path) as mq:
            mq.create_queue("q")
            assert mq.status().pragmas["auto_vacuum"] == 2
        caller.outbox().send("q", b"x")
    with mqlite.open(path) as mq:
        assert mq.stats("q").total == 1


@pytest.mark.slow
def test_open_explains_the_fix_when_an_unprepared_application_holds_the_lock(path: Path) -> None:
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE orders (id INTEGER)")
        connection.execute("INSERT INTO orders VALUES (1)")
        with pytest.raises(mqlite.Unavailable, match=r"end that, or call mqlite\.configure"):
            mqlite.open(path)
        connection.commit()
        mqlite.open(path).close()
