"""SQLite compiles each statement once, whatever the values of its parameters.

Only recent versions plan for those values, so it matters that `make coverage` runs this file too.
"""

import re
import sqlite3
from contextlib import closing, contextmanager

import pytest

import mqlite
from mqlite.engine.migrations import CREATE_LEDGER_TABLES
from mqlite.engine.statements import Sql
from mqlite.requests.receiving import Peek
from support import insight

from .statements import schema, statements


@contextmanager
def compiled_on(connection):
    """Yields a list that grows with each compilation, because SQLite then calls the authorizer."""
    accesses = []
    connection.set_authorizer(lambda _, table, *__: accesses.append(table) or sqlite3.SQLITE_OK)
    yield accesses
    connection.set_authorizer(None)


def test_no_statement_is_compiled_again_for_other_values():
    again = []
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(CREATE_LEDGER_TABLES + schema())
        with compiled_on(connection) as compiled:
            for name, text in statements().items():
                count = max(map(int, re.findall(r"\?(\d+)", text)), default=text.count("?"))
                for value in (2, 3):
                    compiled.clear()
                    connection.execute(f"EXPLAIN {text}", [value] * count).fetchall()
                again += [name] if compiled else []
    assert again == []


def test_a_declaration_hides_its_limit_from_sqlite_only():
    sql = Sql.no_lock("SELECT :a FROM (SELECT :a LIMIT 1) LIMIT :limit")
    assert sql.text == "SELECT ?1 FROM (SELECT ?1 LIMIT 1) LIMIT ?2 + 0"
    assert sql.postgres == "SELECT ?1 FROM (SELECT ?1 LIMIT 1) LIMIT ?2"


@pytest.fixture
def mq(tmp_path):
    with mqlite.open(tmp_path / "mq.db", clock=mqlite.ManualClock()) as mq:
        yield mq


@pytest.mark.parametrize("ordering_mode", ["standard", "group_fifo"])
def test_receives_of_changing_size_compile_nothing(mq, ordering_mode):
    def consume(size):
        messages = mq.receive("q", max_messages=size)
        assert len(messages) == size
        mq.complete_batch("q", messages)

    mq.create_queue("q", ordering_mode=ordering_mode)
    mq.send_batch("q", [mqlite.message("x", group_id=str(n % 10)) for n in range(60)])
    with compiled_on(insight.writing(mq.core.store)) as compiled:
        consume(2)
        consume(2)
        assert "mqlite_messages" in compiled
        compiled.clear()
        for size in range(3, 9):
            consume(size)
        assert "mqlite_messages" not in compiled


def test_peeks_of_changing_size_compile_nothing_on_an_applications_connection(mq, tmp_path):
    mq.create_queue("q")
    mq.send_batch("q", [mqlite.message("x")] * 10)
    with closing(sqlite3.connect(tmp_path / "mq.db")) as own, compiled_on(own) as compiled:
        own.execute("BEGIN")
        joined = mq.join(own)
        joined.do(Peek(queue="q", max=2))
        assert "mqlite_messages" in compiled
        compiled.clear()
        for size in range(3, 9):
            assert len(joined.do(Peek(queue="q", max=size))) == size
        assert "mqlite_messages" not in compiled
