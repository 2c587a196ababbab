"""Who can read a database, its companion files, its copies and its snapshots."""

import os
import stat
import sys

import pytest

import mqlite

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no modes")


@pytest.fixture
def set_umask():
    before = os.umask(0o022)
    yield os.umask
    os.umask(before)


def modes(paths):
    return {stat.S_IMODE(path.stat().st_mode) for path in paths}


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o640), (0, 0o660), (0o077, 0o600)])
def test_a_new_database_is_closed_to_other_users(tmp_path, set_umask, umask, mode):
    set_umask(umask)
    with mqlite.open(tmp_path / "new.db") as mq:
        mq.create_queue("q")
        mq.receive("q", wait="1ms")
        assert modes(tmp_path.glob("new.db*")) == {mode}


def test_an_existing_database_keeps_its_mode(tmp_path):
    mqlite.open(path := tmp_path / "old.db").close()
    path.chmod(0o664)
    with mqlite.open(path) as mq:
        mq.create_queue("q")
        assert modes(tmp_path.glob("old.db*")) == {0o664}


@pytest.mark.costly
def test_copies_snapshots_and_restores_are_closed_to_other_users(tmp_path, set_umask, ok):
    set_umask(0)
    (folder := tmp_path / "data").mkdir()
    source, copy, snapshot, restored = (str(folder / name) for name in "abcd")
    ok("create-queue", "q", "--db", source)
    ok("copy", source, copy)
    ok("backup", snapshot, "--db", source)
    for target in (source, restored):
        ok("restore", snapshot, "--db", target)
    assert modes(folder.rglob("*")) == {0o660, 0o600, 0o700}
