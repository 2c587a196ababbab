"""A file with several names has one owner, and is used under one name at a time."""

from __future__ import annotations

import errno
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import mqlite
from mqlite.stores.sqlite.admin import backup
from mqlite.stores.sqlite.location import parse_location
from support.forking import forks

linux = pytest.mark.skipif(
    sys.platform != "linux", reason="only Linux has locks on the file itself"
)

OPEN = "import sys, mqlite; mq = mqlite.open(sys.argv[1]); "


def program(text: str, path: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", text, str(path)], capture_output=True, text=True, check=False
    )


@pytest.fixture
def other(path: Path) -> Path:
    """Another name of the queue's file, in a directory of its own."""
    with mqlite.open(path) as mq:
        mq.create_queue("q")
    other = path.parent / "elsewhere" / "other.db"
    other.parent.mkdir()
    other.hardlink_to(path)
    return other


@linux
@pytest.mark.costly
def test_a_file_has_one_owner_under_all_its_names(path: Path, other: Path) -> None:
    with mqlite.open(path) as mq:
        with pytest.raises(mqlite.DatabaseLocked, match="another name"):
            mqlite.open(other)
        assert "DatabaseLocked" in program(OPEN, other).stderr
        mq.send("q", "first")
        with pytest.raises(mqlite.DatabaseLocked, match="another name"):
            mqlite.open(other)
    with mqlite.open(other) as mq:
        assert mq.stats("q").total == 1
        with pytest.raises(mqlite.DatabaseLocked, match="another name"):
            mqlite.open(path)


@linux
def test_a_moved_file_stays_locked_by_its_owner(path: Path) -> None:
    with mqlite.open(path):
        moved = path.rename(path.with_name("moved.db"))
        with pytest.raises(mqlite.DatabaseLocked, match="moved"):
            mqlite.open(moved)


@linux
@pytest.mark.costly
def test_a_file_is_refused_while_a_crash_log_exists_under_its_other_name(
    path: Path, other: Path
) -> None:
    program(f"{OPEN} mq.send('q', 'last'); import os; os.kill(os.getpid(), 9)", path)
    for _ in range(2):
        with pytest.raises(mqlite.DatabaseLocked, match=str(path)):
            mqlite.open(other)
    with pytest.raises(mqlite.DatabaseLocked):
        backup.take_snapshot(parse_location(other), parse_location(path.with_name("copy.db")))
    with mqlite.open(path) as mq:
        assert mq.stats("q").total == 1
    with mqlite.open(other) as mq:
        assert mq.stats("q").total == 1


@linux
def test_a_connection_by_another_name_is_not_joined(path: Path, other: Path) -> None:
    with (
        mqlite.open(path) as mq,
        closing(sqlite3.connect(other)) as connection,
        pytest.raises(mqlite.InvalidArgument, match=path.name),
    ):
        mq.join(connection)


@linux
def test_an_outbox_on_a_connection_by_another_name_is_refused(path: Path, other: Path) -> None:
    with (
        mqlite.open(path),
        closing(sqlite3.connect(other)) as connection,
        pytest.raises(mqlite.DatabaseLocked, match=path.name),
    ):
        mqlite.outbox(connection)


def unknown(*_: object) -> None:
    raise OSError(errno.EINVAL, "Invalid argument")


def test_where_files_cannot_be_locked_other_names_are_refused(
    path: Path, other: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if sys.platform == "linux":
        monkeypatch.setattr("fcntl.fcntl", unknown)  # as a system that only looks like Linux
    with pytest.raises(mqlite.DatabaseLocked, match=r"hard links.*remove"):
        mqlite.open(path)
    other.unlink()
    mqlite.open(path).close()


def test_the_locks_of_other_connections_outlive_the_owner(path: Path) -> None:
    mq = mqlite.open(path)
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("SELECT 1 FROM mqlite_meta").fetchall()
        with pytest.raises(mqlite.DatabaseLocked):
            mqlite.open(path, share=False)
        mq.close()
        # Only who is alone on the file may do this.
        alone = "import sys, sqlite3; sqlite3.connect(sys.argv[1], timeout=0)"
        left = program(f"{alone}.execute('PRAGMA journal_mode = DELETE')", path)
        assert "locked" in left.stderr
    mqlite.open(path).close()
    assert not [name for name in open_files() if name.startswith(str(path))]


@linux
@pytest.mark.costly
def test_a_program_may_copy_its_own_database(path: Path, tmp_path: Path) -> None:
    """Which drops the locks that SQLite has on it; the next to close it would delete the log."""
    with mqlite.open(path) as mq:
        mq.create_queue("q")
        shutil.copytree(path.parent, tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))
        outbox = (
            "import sys, sqlite3, mqlite; c = sqlite3.connect(sys.argv[1]); "
            "mqlite.outbox(c).send('q', ''); c.commit(); c.close()"
        )
        assert program(outbox, path).returncode == 0
        mq.maintain()
        mq.send("q", "")
        assert mq.stats("q").total == 2


def open_files() -> list[str]:
    found = []
    for entry in Path("/proc/self/fd").iterdir() if Path("/proc/self/fd").exists() else ():
        try:
            found.append(os.readlink(entry))
        except FileNotFoundError:
            continue
    return found


@forks
@pytest.mark.costly
def test_a_forked_child_does_not_keep_the_file(path: Path) -> None:
    text = f"""{OPEN}
import os
if not os.fork():
    print(os.getpid(), flush=True)
os.read(0, 1)
"""
    owner = subprocess.Popen(
        [sys.executable, "-c", text, str(path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert owner.stdout is not None
    child = int(owner.stdout.readline())
    with pytest.raises(mqlite.DatabaseLocked):
        mqlite.open(path, share=False)
    owner.kill()
    owner.wait()
    try:
        mqlite.open(path).close()
    finally:
        os.kill(child, signal.SIGKILL)
        owner.communicate()


@pytest.mark.costly
def test_writes_to_closed_standard_streams_do_not_reach_the_file(path: Path) -> None:
    with mqlite.open(path) as mq:
        mq.create_queue("q")
    text = f"""import os
for stream in range(3):
    os.close(stream)
{OPEN}
for stream in range(3):
    try:
        os.write(stream, b"x" * 100_000)
    except OSError:
        pass
os._exit(0)
"""
    program(text, path)
    with mqlite.open(path) as mq:
        assert mq.examine() == []
