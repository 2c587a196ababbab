"""The owner of a file ends, and another process goes on."""

from __future__ import annotations

import os
import random
import signal
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import mqlite
from insight import asking
from mqlite.client.discipline import Patience
from mqlite.embedded.sharing import opened, peer
from mqlite.embedded.sharing.address import owner_of
from patience import PATIENCE_S, eventually, start
from sharing.others import FEW_FILES, OWN, owner, stop
from sharing.storm import storm
from smalldisk import on_small_disk


@pytest.mark.parametrize("killed", [True, False])
def test_who_waits_for_a_message_waits_on_when_the_owner_ends(tmp_path: Path, killed: bool) -> None:
    path = tmp_path / "mq.db"
    with owner(path) as process, closing(mqlite.open(path)) as mq:
        assert mq.remote
        mq.send("q", "kept")
        [held] = mq.receive("q")
        waiting = start(mq.receive, "q", wait=20)
        if killed:
            process.kill()
        else:
            assert process.stdin is not None
            process.stdin.close()
        eventually(lambda: not mq.remote)
        assert mq.stats("q").locked == 1
        mq.send("q", "new")
        assert [message.text for message in waiting.result()] == ["new"]
        held.complete()


def test_who_does_not_share_a_file_is_named_and_not_waited_for(tmp_path: Path) -> None:
    path = tmp_path / "mq.db"
    alone = f"process {os.getpid()} .* share=False"
    with (
        closing(mqlite.open(path, share=False)),
        pytest.raises(mqlite.DatabaseLocked, match=alone),
    ):
        mqlite.open(path)
    with closing(mqlite.open(path)), closing(mqlite.open(path)) as peer:
        assert peer.remote


def test_an_owner_that_does_not_run_is_named_and_not_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "mq.db"
    with owner(path) as process, mqlite.open(path) as mq:
        hurry = Patience(answer_ms=200, repeat_ms=0, connect_ms=200)
        monkeypatch.setattr(peer, "PATIENCE", hurry)
        with mqlite.open(path) as impatient:
            monkeypatch.setattr(opened, "_FIND_S", 0.2)
            monkeypatch.setattr(opened, "_ANSWER_S", 0.2)
            stop(process)
            with pytest.raises(mqlite.Unavailable, match=str(process.pid)):
                impatient.send("q", "not sent")
            with pytest.raises(mqlite.DatabaseLocked, match=str(process.pid)):
                mqlite.open(path)
        monkeypatch.undo()
        process.send_signal(signal.SIGCONT)
        assert mq.stats("q").total == 0
        assert mq.remote


def test_closing_ends_a_receive_that_waits_for_such_an_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer, "PATIENCE", peer.PATIENCE._replace(connect_ms=3_600_000))
    with owner(tmp_path / "mq.db") as process:
        mq = mqlite.open(tmp_path / "mq.db")
        stop(process)
        waiting = start(mq.receive, "q", wait=20)
        eventually(lambda: asking(mq))
        start(mq.close).result()
        with pytest.raises(mqlite.Closed):
            waiting.result()


def test_a_deleted_file_is_refused_in_every_process(tmp_path: Path) -> None:
    path = tmp_path / "mq.db"
    with owner(path), closing(mqlite.open(path)) as mq:
        path.unlink()

        def refused() -> bool:
            try:
                mq.send("q", "lost")
            except mqlite.Unavailable as error:
                return error.reason == "database_gone"
            return False

        eventually(refused)


ALL_AT_ONCE = """
import sys, mqlite
sys.stdin.readline()
with mqlite.open(sys.argv[1]) as mq:
    mq.create_queue("q")
    mq.send("q", "here")
"""


def test_many_processes_may_open_a_new_file_at_the_same_moment(tmp_path: Path) -> None:
    path = tmp_path / "mq.db"
    command = [sys.executable, "-c", ALL_AT_ONCE, str(path)]
    started = [subprocess.Popen(command, stdin=subprocess.PIPE) for _ in range(8)]
    for each in started:
        assert each.stdin is not None
        each.stdin.write(b"\n")
        each.stdin.close()
    assert [each.wait(PATIENCE_S) for each in started] == [0] * len(started)
    with mqlite.open(path) as mq:
        assert mq.stats("q").total == len(started)


def test_where_there_can_be_no_socket_beside_the_file_a_port_does(tmp_path: Path) -> None:
    path = tmp_path / ("long" * 30) / "mq.db"
    path.parent.mkdir()
    with owner(path), closing(mqlite.open(path)) as mq:
        mq.send("q", "over the loopback interface")
        found = owner_of(path)
        assert found is not None
        assert found.port
        with socket.create_connection(("127.0.0.1", found.port)) as stranger:
            stranger.sendall(b"0" * 100)
            assert stranger.recv(1) == b""


def test_processes_are_killed_and_what_they_were_told_fits_together(tmp_path: Path) -> None:
    storm(tmp_path, kills=2, processes=3, chance=random.Random(7))


def test_who_has_answered_others_can_be_closed_twice(tmp_path: Path) -> None:
    path = tmp_path / "mq.db"
    with mqlite.open(path) as mq, mqlite.open(path) as other:
        other.create_queue("q")
        mq.close()


def test_a_file_is_shared_as_soon_as_that_is_possible(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(opened, "_AGAIN_S", 0.01)
    path, in_the_way = tmp_path / "mq.db", tmp_path / "mq.db.owner"
    in_the_way.mkdir()
    with mqlite.open(path):
        eventually(lambda: "not shared" in caplog.text)
        in_the_way.rmdir()
        with mqlite.open(path) as other:
            assert other.remote


def test_a_deleted_file_is_not_made_anew_by_who_had_it_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(opened, "_AGAIN_S", 0.01)
    path = tmp_path / "mq.db"
    with owner(path) as process, mqlite.open(path) as mq:
        path.unlink()
        process.kill()
        process.wait()
        eventually(lambda: "is gone" in caplog.text)
        with pytest.raises(mqlite.Unavailable, match="the database file is gone"):
            mq.stats("q")
        assert not path.exists()
        with mqlite.open(path) as anew:
            anew.create_queue("q")
            mq.send("q", "to the new one")


def test_more_calls_than_the_owner_may_open_files_wait_for_each_other(tmp_path: Path) -> None:
    path = tmp_path / "mq.db"
    with owner(path, FEW_FILES + OWN) as process, closing(mqlite.open(path)) as mq:
        waiting = [start(mq.receive, "q", wait=1) for _ in range(60)]
        assert [each.result() for each in waiting] == [[]] * 60
        mq.send("q", "still there")
        assert process.poll() is None


def test_an_owner_that_is_closed_again_leaves_the_next_one_alone(tmp_path: Path) -> None:
    first = mqlite.open(tmp_path / "mq.db")
    with mqlite.open(tmp_path / "mq.db") as second:
        first.close()
        eventually(lambda: not second.remote and owner_of(tmp_path / "mq.db"))
        first.close()
        assert owner_of(tmp_path / "mq.db") is not None


def test_a_close_that_is_refused_leaves_the_file_shared(tmp_path: Path) -> None:
    with mqlite.open(tmp_path / "mq.db") as mq:
        with mq.transaction(), pytest.raises(mqlite.InTransaction):
            mq.close()
        with mqlite.open(tmp_path / "mq.db") as other:
            assert other.list_queues() == []


def test_share_is_a_truth_value(tmp_path: Path) -> None:
    with pytest.raises(mqlite.InvalidArgument, match="share must be True or False"):
        mqlite.open(tmp_path / "mq.db", share="no")  # type: ignore[arg-type]


@pytest.mark.parametrize("end", ["mq.close()", "sys.exit()"])
def test_an_owner_that_ends_in_order_leaves_no_send_in_doubt(tmp_path: Path, end: str) -> None:
    def send() -> int:
        sent = 0
        while mq.remote:
            mq.send("q", "x")
            sent += 1
        return sent

    path = tmp_path / "mq.db"
    patient = "from mqlite.embedded.sharing import opened; opened._EXIT_S = 60"
    with owner(path, patient + OWN.replace("mq.close()", end)) as process, mqlite.open(path) as mq:
        senders = [start(send) for _ in range(8)]
        eventually(lambda: mq.stats("q").total > 50)
        assert process.stdin is not None
        process.stdin.close()
        assert sum(each.result() for each in senders) == mq.stats("q").total


IN_A_THREAD = """
import sys, threading, mqlite
mq = mqlite.open(sys.argv[1])

def work():
    threading.main_thread().join()
    print("ready", flush=True)
    sys.stdin.read()

threading.Thread(target=work).start()
"""


def test_an_owner_whose_main_thread_has_ended_answers_on(tmp_path: Path) -> None:
    with owner(tmp_path / "mq.db", IN_A_THREAD), mqlite.open(tmp_path / "mq.db") as mq:
        mq.create_queue("q")
        mq.send("q", "x")
        assert (len(mq.peek("q")), mq.status().queues, mq.remote) == (1, 1, True)


ON_A_FULL_DISK = """
import contextlib, sys, mqlite
first, *others = [mqlite.open(sys.argv[1] + "/mq.db") for _ in range(3)]
first.create_queue("q")
first.send_batch("q", ["a", "b"])
first.maintain()
with contextlib.suppress(OSError), open(sys.argv[1] + "/filler", "wb", buffering=0) as filler:
    while True:
        filler.write(bytes(4096))
first.close()
for mq in others:
    [message] = mq.receive("q")
    message.complete()
    print(message.text)
"""


def test_a_file_is_taken_over_and_drained_on_a_full_disk(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    command = [*on_small_disk(disk, 24), sys.executable, "-c", ON_A_FULL_DISK, str(disk)]
    assert subprocess.check_output(command, text=True, timeout=PATIENCE_S).split() == ["a", "b"]


PUBLISH_AND_DROP = """
import gc, sys, mqlite
mq = mqlite.open(sys.argv[1], share=False)
mq.subscribe("t", "s")
for _ in range(5):
    mq.publish_batch("t", [b""] * 1000, wait=False)
del mq
gc.collect()
"""


def test_what_a_dropped_handle_has_published_is_written_at_exit(tmp_path: Path) -> None:
    path = tmp_path / "mq.db"
    subprocess.run([sys.executable, "-c", PUBLISH_AND_DROP, path], check=True, timeout=PATIENCE_S)
    with mqlite.open(path) as mq:
        assert mq.stats("s").active == 5000


PUBLISH_LATE = """
import atexit, sys, mqlite
@atexit.register  # before the queue's own hook, so it runs after it
def goodbye():
    mq.publish("t", wait=False)
mq = mqlite.open(sys.argv[1])
mq.subscribe("t", "s")
mq.publish("t", wait=False)
"""


def test_an_exit_hook_of_the_program_can_publish(tmp_path: Path) -> None:
    path = tmp_path / "mq.db"
    subprocess.run([sys.executable, "-c", PUBLISH_LATE, path], check=True, timeout=PATIENCE_S)
    with mqlite.open(path) as mq:
        assert mq.stats("s").active == 2
