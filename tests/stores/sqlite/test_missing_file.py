"""Once an open database is moved, deleted or replaced, no more writes are acknowledged."""

from __future__ import annotations

import logging
import os
import shutil
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

import mqlite
from mqlite.stores.sqlite.admin import backup
from mqlite.stores.sqlite.location import parse_location
from mqlite.stores.sqlite.maintenance import checkpoints
from support import insight
from support.patience import eventually, start

Harm = Callable[[Path], object]


def beside(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


def replace(path: Path) -> None:
    """As who restores a snapshot over a running queue."""
    snapshot = path.with_name("snapshot.db")
    with mqlite.open(snapshot) as mq:
        mq.create_queue("restored")
    snapshot.replace(path)


def overwrite(path: Path) -> None:
    """As who copies a snapshot over a running queue."""
    snapshot = path.with_name("snapshot.db")
    backup.take_snapshot(parse_location(path), parse_location(snapshot))
    shutil.copyfile(snapshot, path)


def bring_back(path: Path) -> None:
    """As who copies an earlier state of the file, whole as it was, over a running queue."""
    with path.open("r+b") as file:
        header = file.read(100)
        file.seek(24)
        file.write((int.from_bytes(header[24:28]) - 1).to_bytes(4))


def let_rest(mq: mqlite.Embedded) -> None:
    """A quiet moment, in which all of the log gets into the file."""
    mq.maintain()
    mq.maintain()


def copy_another(path: Path) -> None:
    """As who copies the file of another queue, which is open, too, over a running one."""
    other = path.with_name("other.db")
    with mqlite.open(other, clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        mq.send_batch("q", ["x" * 5000] * 100)
        let_rest(mq)
        shutil.copyfile(other, path)


def halve(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


HARMS: dict[str, Harm] = {
    "file deleted": Path.unlink,
    "file moved": lambda path: path.rename(beside(path, ".old")),
    "file replaced": replace,
    "directory deleted": lambda path: shutil.rmtree(path.parent),
    "directory moved": lambda path: path.parent.rename(path.parent.with_name("old")),
    "log deleted": lambda path: beside(path, "-wal").unlink(),
    "index deleted": lambda path: beside(path, "-shm").unlink(),
}


if sys.platform == "linux":
    HARMS |= {
        "file overwritten": overwrite,
        "file brought back": bring_back,
        "file emptied": lambda path: os.truncate(path, 0),
        "file cut short": halve,
        "another file copied over it": copy_another,
        "log emptied": lambda path: os.truncate(beside(path, "-wal"), 0),
        "log cut short": lambda path: halve(beside(path, "-wal")),
        "log overwritten": lambda path: shutil.copyfile(path, beside(path, "-wal")),
    }


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "data").mkdir()
    return tmp_path / "data" / "mq.db"


@pytest.fixture
def mq(path: Path) -> Iterator[mqlite.Embedded]:
    """Looks when it is told to."""
    with mqlite.open(path, clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        mq.send("q", "acknowledged")
        yield mq


def refused(call: Callable[[], object]) -> bool:
    try:
        call()
    except mqlite.Unavailable as error:
        return error.reason == "database_gone"
    return False


@pytest.mark.parametrize("harm", HARMS.values(), ids=HARMS)
def test_every_call_is_refused_and_the_error_is_logged_once(
    mq: mqlite.Embedded, path: Path, harm: Harm, caplog: pytest.LogCaptureFixture
) -> None:
    [message] = mq.receive("q")
    harm(path)
    for _ in range(2):
        mq.maintain()
    for call in (
        lambda: mq.send("q", "lost"),
        lambda: mq.receive("q"),
        lambda: mq.complete("q", message.seq_number, message.lock_token),
        lambda: mq.peek("q"),
        lambda: mq.stats("q"),
        lambda: mq.transaction().__enter__(),
    ):
        assert refused(call)
    status = mq.status()
    assert status.ping_ms == -1
    assert "not where it was opened" in status.warnings[0]
    assert not mq.observe().runtime.file_in_place
    said = [each for each in caplog.records if "is not where it was opened: " in each.message]
    assert [each.levelno for each in said if "failure" not in each.message] == [logging.ERROR]


def test_a_deleted_file_is_detected_in_the_background(path: Path) -> None:
    with mqlite.open(path) as mq:
        mq.create_queue("q")
        mq.create_queue("empty")
        polling = start(mq.receive, "empty", wait=20)
        eventually(lambda: mq.core.store.waiters.count_waiters(2))
        path.unlink()
        eventually(lambda: refused(lambda: mq.send("q", "x")))
        assert refused(polling.result)


def test_a_file_that_is_moved_back_is_used_again(mq: mqlite.Embedded, path: Path) -> None:
    moved = path.rename(beside(path, ".old"))
    mq.maintain()
    assert refused(lambda: mq.send("q", "x"))
    moved.rename(path)
    mq.maintain()
    mq.send("q", "more")
    assert mq.stats("q").total == 2
    assert mq.status().warnings == []


def test_an_open_transaction_does_not_commit_to_a_moved_file(
    mq: mqlite.Embedded, path: Path
) -> None:
    transaction = mq.transaction()
    tx = transaction.__enter__()
    tx.send("q", "lost")
    moved = path.rename(beside(path, ".old"))
    mq.core.store.file_monitor.inspect_files()
    assert refused(lambda: transaction.__exit__(None, None, None))
    moved.rename(path)
    mq.maintain()
    assert mq.stats("q").total == 1


def test_joins_and_outboxes_are_refused_on_a_deleted_file(mq: mqlite.Embedded, path: Path) -> None:
    with closing(sqlite3.connect(path)) as connection:
        path.unlink()
        mq.maintain()
        assert refused(lambda: mq.join(connection))
        assert refused(lambda: mqlite.outbox(connection))


def test_the_old_log_does_not_damage_a_replaced_database(mq: mqlite.Embedded, path: Path) -> None:
    replace(path)
    mq.maintain()
    # What a crash would leave from here on.
    left = shutil.copytree(path.parent, path.parent.with_name("left"))
    with mqlite.open(left / path.name) as restored:
        assert [queue.name for queue in restored.list_queues()] == ["restored"]


linux = pytest.mark.skipif("file overwritten" not in HARMS, reason="only Linux can tell")


@linux
@pytest.mark.parametrize("harm", ["log emptied", "log cut short"])
@pytest.mark.parametrize("after", [0, 1, 50])
def test_a_damaged_log_is_not_checkpointed_into_the_file(
    mq: mqlite.Embedded, path: Path, harm: str, after: int
) -> None:
    """Also where what is written before it is noticed makes the log long again."""
    let_rest(mq)
    mq.send_batch("q", ["in the log only" * 1000] * 100)
    mq.core.store.file_monitor.inspect_files()
    HARMS[harm](path)
    with suppress(mqlite.Unavailable):
        for _ in range(after):
            mq.send("q", "x" * 10_000)
    mq.maintain()
    assert refused(lambda: mq.send("q", "x"))
    mq.close()
    with mqlite.open(path) as again:
        assert again.examine() == []
        assert again.stats("q").total == 1


@linux
def test_a_checkpoint_refuses_a_truncated_write_ahead_log(mq: mqlite.Embedded, path: Path) -> None:
    halve(beside(path, "-wal"))
    assert refused(insight.housekeeper(mq.core.store).checkpoint)


@linux
@pytest.mark.parametrize("take_write_lock", [False, True])
def test_no_kind_of_checkpoint_writes_to_an_overwritten_file(
    mq: mqlite.Embedded, path: Path, take_write_lock: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A large write-ahead log is copied in part before the write lock is taken.
    monkeypatch.setattr(checkpoints, "_PRECOPY_BYTES", 0)
    overwrite(path)
    restored = path.read_bytes()
    checkpointer = insight.housekeeper(mq.core.store)
    was_refused = refused(lambda: checkpointer.checkpoint(take_write_lock=take_write_lock))
    assert (was_refused, path.read_bytes() == restored) == (True, True)


def test_checkpoints_and_vacuums_are_not_mistaken_for_damage(
    mq: mqlite.Embedded, path: Path
) -> None:
    with closing(sqlite3.connect(path)) as other:
        other.execute("CREATE TABLE mine (x)")
        for size in (1, 100_000, 10):
            for mode in ("PASSIVE", "RESTART", "TRUNCATE"):
                with other:
                    other.execute("DELETE FROM mine")
                    other.execute("INSERT INTO mine VALUES (zeroblob(?))", (size,))
                mq.core.store.refresh()
                other.execute(f"PRAGMA wal_checkpoint({mode})")
                mq.core.store.refresh()
                mq.send("q", "x" * size)
                mq.core.store.vacuum(full=size > 10)
                mq.core.store.refresh()
    os.utime(path)
    mq.maintain()
    assert mq.stats("q").total == 10


@linux
def test_the_old_log_does_not_damage_a_database_copied_over_the_file(
    mq: mqlite.Embedded, path: Path
) -> None:
    overwrite(path)
    mq.send("q", "lost")
    mq.maintain()
    mq.close()
    with mqlite.open(path) as restored:
        assert restored.stats("q").total == 1
        assert restored.examine() == []


@pytest.mark.parametrize("part", ["-wal", "-shm"])
def test_closing_saves_all_data_when_a_companion_file_was_deleted(
    mq: mqlite.Embedded, path: Path, part: str
) -> None:
    beside(path, part).unlink()
    mq.maintain()
    mq.close()
    with mqlite.open(path) as again:
        assert again.stats("q").total == 1
        assert again.examine() == []


def test_closing_saves_all_data_to_a_moved_file(mq: mqlite.Embedded, path: Path) -> None:
    moved = path.rename(beside(path, ".old"))
    mq.maintain()
    mq.close()
    with mqlite.open(moved) as again:
        assert again.stats("q").total == 1
