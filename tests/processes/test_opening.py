"""Which processes may open a file together, and its companion files."""

from __future__ import annotations

import gzip
import os
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import mqlite
from mqlite.stores.sqlite.processes import owner_file
from support.patience import PATIENCE_S, eventually
from support.smalldisk import on_small_disk


def test_fifty_processes_open_a_new_file_concurrently(path, other):
    starter = other()
    starter.run(
        "import mqlite.embedded\n"
        "gate, opening = os.pipe()\n"
        "for _ in range(50):\n"
        "    if not os.fork():\n"
        "        os.close(opening); os.read(gate, 1)\n"
        "        with mqlite.open(path) as mq:\n"
        "            mq.create_queue('q'); mq.send('q', 'x')\n"
        "        os._exit(0)\n"
        "os.close(opening)"
    )
    assert starter.value("[os.wait()[1] for _ in range(50)]") == [0] * 50
    with mqlite.open(path) as mq:
        assert (mq.stats("q").total, mq.examine()) == (50, [])


def test_the_last_process_leaves_only_the_database_and_its_lock(mq, path, other):
    visitor = other().open()
    visitor.run("mq.receive('q')")
    mq.receive("q")
    visitor.kill()
    mq.close()
    assert sorted(file.name for file in path.parent.iterdir()) == ["mq.db", "mq.db.lock"]


def test_exclusive_use_is_refused_next_to_others_and_refuses_them(mq, path, other):
    visitor = other()
    assert "needs exclusive access" in visitor.value("mqlite.open(path, share=False)")
    mq.close()
    visitor.open("share=False")
    with pytest.raises(mqlite.DatabaseLocked, match=f"process {visitor.process.pid} .*share=False"):
        mqlite.open(path)
    visitor.kill()
    mqlite.open(path).close()


def test_share_must_be_a_boolean(path):
    with pytest.raises(mqlite.InvalidArgument, match="share must be True or False"):
        mqlite.open(path, share="no")


@pytest.mark.parametrize("share", [True, False])
def test_a_file_that_an_older_version_has_open_is_left_alone(path, share):
    """Both releases hold an exclusive `flock` on this file."""
    released = Path(__file__).parents[1] / "released/989c3f9/sqlite.db.gz"
    path.write_bytes(before := gzip.decompress(released.read_bytes()))
    with open(f"{path}.lock", "w") as lock:
        fcntl = pytest.importorskip("fcntl")
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(mqlite.DatabaseLocked, match=r"is (already )?open in"):
            mqlite.open(path, share=share)
    assert path.read_bytes() == before


def test_an_older_version_finds_the_file_locked(mq, path):
    fcntl = pytest.importorskip("fcntl")
    with open(f"{path}.lock") as lock, pytest.raises(BlockingIOError):
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere any hard link is refused")
def test_sharing_needs_one_name(mq, path, other):
    os.link(path, link := path.with_name("link.db"))
    assert "another name" in other(path=link).value("mqlite.open(path)")
    assert other().open().value("mq.send('q', 'x')") == 1


@pytest.mark.parametrize("locks_reach", [True, False])
@pytest.mark.realtime
def test_another_kernel_is_refused_while_its_process_lives(path, other, monkeypatch, locks_reach):
    monkeypatch.setattr(owner_file, "_CHALLENGE_TIMEOUT_S", PATIENCE_S)
    elsewhere = other()
    elsewhere.run(
        "from mqlite.stores.sqlite.processes import owner_file\n"
        "owner_file._machine_id = lambda: 'another'\n"
        "mq = mqlite.open(path); mq.create_queue('q'); mq.receive('q')"
    )
    with pytest.raises(mqlite.DatabaseLocked, match="another machine"):
        mqlite.open(path) if locks_reach else owner_file.check_not_open_on_other_machine(
            path, is_locked=False
        )
    elsewhere.kill()
    monkeypatch.setattr(owner_file, "_CHALLENGE_TIMEOUT_S", 0.1)
    mqlite.open(path).close()


def test_a_deleted_file_is_refused_in_every_process(mq, path, other):
    producer, consumer = other().open(), other().open()
    consumer.run("mq.receive('q')")
    path.unlink()
    for each in (producer, consumer):
        eventually(lambda each=each: "not where it was" in str(each.value("mq.send('q', 'x')")))
    with pytest.raises(mqlite.Unavailable, match="while other processes have it open"):
        mqlite.open(path)
    assert not path.exists()


ON_A_FULL_DISK = """
import contextlib, sys, mqlite
path = sys.argv[1] + "/mq.db"
first = mqlite.open(path)
first.create_queue("q")
first.send_batch("q", ["a", "b", "c"])
first.maintain()
second = mqlite.open(path)
with contextlib.suppress(OSError), open(sys.argv[1] + "/filler", "wb", buffering=0) as filler:
    while True:
        filler.write(bytes(4096))
third = mqlite.open(path)
for mq in (second, third):
    try:
        for _ in range(10_000):
            mq.send("q", bytes(10_000))
    except mqlite.Unavailable as error:
        print(error.reason)
first.close()
for mq in (second, third, None):
    mq = mq or mqlite.open(path)
    [message] = mq.receive("q")
    message.complete()
    print(message.text)
    mq.close()
"""


def test_on_a_full_disk_every_process_can_open_and_drain_but_not_send(tmp_path):
    disk = tmp_path / "disk"
    command = [*on_small_disk(disk, 24), sys.executable, "-c", ON_A_FULL_DISK, str(disk)]
    printed = subprocess.check_output(command, text=True, timeout=PATIENCE_S)
    assert printed.split() == ["disk_full", "disk_full", "a", "b", "c"]


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o666])
def test_companion_files_have_the_mode_of_the_database(path, other, mode):
    path.touch()
    path.chmod(mode)
    process = other()
    process.run("os.umask(0o077)")
    process.open().run("mq.create_queue('q'); mq.receive('q'); mq.maintain()")
    modes = {file.name: stat.S_IMODE(file.stat().st_mode) for file in path.parent.iterdir()}
    assert len(modes) >= 8
    assert modes == dict.fromkeys(modes, mode)


GROUP, USERS = 61000, (61001, 61002)
_BECOME = """
import mqlite.embedded, mqlite.testing, shutil, socket, encodings.idna
with mqlite.open(sys.argv[1] + ".warm-up") as mq:  # the users may not be able to read the modules
    mq.create_queue("q"); mq.send("q", "x"); mq.receive("q")[0].complete(); mq.maintain()
os.setgroups([{group}]); os.setgid({user}); os.setuid({user}); os.umask(0o077)
"""


@pytest.mark.skipif(
    not hasattr(os, "geteuid") or os.geteuid() != 0, reason="only root can become other users"
)
@pytest.mark.parametrize("folder_mode", [0o2770, 0o770])
def test_two_users_of_one_group_share_a_file(other, folder_mode):
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "mq.db")
        path.touch()
        path.with_name("mq.db.lock").touch(0o600)  # as earlier versions left it, for one user
        for each, mode in ((Path(folder), folder_mode), (path, 0o660)):
            os.chown(each, USERS[0], GROUP)
            each.chmod(mode)
        worker, web = other(path=path), other(path=path)
        for process, user in zip((worker, web), USERS, strict=True):
            process.run(_BECOME.format(user=user, group=GROUP))
        worker.open().run(
            "mq.create_queue('q', lock_duration='1h'); mq.receive('q'); mq.maintain()"
        )
        worker.begin("result = mq.receive('q', wait=20)[0].text")
        web.open().run("mq.send('q', 'hello')")
        assert worker.result() == "hello"
        assert {
            file.stat().st_gid for file in Path(folder).glob("mq.db*") if "warm" not in file.name
        } == {GROUP}
        worker.kill()
        assert web.value("mq.receive('q', wait=20)[0].delivery_count") == 2
        web.run("mq.close()")
        web.open()
