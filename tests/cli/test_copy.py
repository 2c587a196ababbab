"""The output of `mqlite copy`, in a pipe and on a terminal."""

from __future__ import annotations

import json
import os
import select
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import mqlite

from .conftest import Run


@pytest.fixture
def filled(database: Path) -> Path:
    with mqlite.open(database) as mq:
        mq.create_queue("jobs")
        mq.send_batch("jobs", ["x"] * 2000)
    return database


def test_copy_reports_the_verified_row_counts(filled: Path, cli: Run) -> None:
    new = filled.with_name("new.db")
    done = cli("copy", str(filled), f"file:{new}")
    said = f"ok: {filled} -> {new}: every row is equal (queues 1, messages 2000)\n"
    assert done == (0, said, "")
    again = json.loads(cli("copy", str(filled), str(new), "--output", "json").out)
    assert (again["from"], again["to"]) == (str(filled), str(new))
    assert (again["rows"]["messages"], again["rows"]["schedules"]) == (2000, 0)


@pytest.mark.costly
def test_copy_shows_progress_on_a_terminal(filled: Path) -> None:
    ours, theirs = os.openpty()
    command = [sys.executable, "-m", "mqlite", "copy", str(filled), str(filled.with_name("new.db"))]
    shown = b""
    # On macOS a terminal holds little output, and discards it when its other end closes.
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=theirs) as copy:
        while copy.poll() is None or select.select([ours], [], [], 0)[0]:
            if select.select([ours], [], [], 0.05)[0]:
                shown += os.read(ours, 100_000)
    os.close(theirs)
    os.close(ours)
    assert copy.returncode == 0
    assert b"copying mqlite_messages: 1,000 of 2,000" in shown


def test_a_file_in_use_is_refused(mq: mqlite.Embedded, database: Path, cli: Run) -> None:
    refused = cli("copy", str(database), str(database.with_name("new.db")))
    assert refused.code == 1
    assert "already open" in refused.err


def test_copy_lists_the_tables_that_it_does_not_copy(filled: Path, cli: Run) -> None:
    with closing(sqlite3.connect(filled)) as db:
        db.executescript('CREATE TABLE orders (n); CREATE TABLE "notes" (n)')
    target = filled.with_name("new.db")
    assert cli("copy", str(filled), str(target)).out.endswith("not copied: notes, orders\n")
    again = cli("copy", str(filled), str(target), "--output", "json")
    assert json.loads(again.out)["left_behind"] == ["notes", "orders"]
