"""A handle in a forked process opens the file again."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from subprocess import PIPE

import pytest

import mqlite
from forking import forks
from mqlite.stores.sqlite import forking
from patience import PATIENCE_S, start


def forked(work: Callable[[], object]) -> int:
    """The process that does this, and ends well if that does."""
    child = os.fork()
    if not child:
        status = 1
        try:
            work()
            status = 0
        except BaseException:
            traceback.print_exc()
            sys.stderr.flush()
        finally:
            os._exit(status)
    return child


def in_child(work: Callable[[], object]) -> None:
    assert os.waitpid(forked(work), 0)[1] == 0


@pytest.fixture(autouse=True)
def patient_forks(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine a commit may take so long that it is taken for an open transaction."""
    monkeypatch.setattr(forking, "_WAIT_S", PATIENCE_S)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "mq.db"


@forks
@pytest.mark.parametrize("peer", [False, True])
def test_the_childs_handle_works(path: Path, peer: bool) -> None:
    def work() -> None:
        [message] = mq.receive("q")
        with mq.transaction() as tx:
            tx.complete("q", message.seq_number, message.lock_token)
            tx.send("q", "from the child")
        assert mq.remote
        mq.close()
        with pytest.raises(mqlite.Closed):
            mq.send("q", "never")

    with mqlite.open(path) as owner, mqlite.open(path) as other:
        mq = other if peer else owner
        owner.create_queue("q")
        mq.send("q", "from the parent")
        in_child(work)
        [message] = mq.receive("q")
        assert message.text == "from the child"
        in_child(mq.close)
        message.complete()


@forks
def test_an_async_one_too(path: Path) -> None:
    with mqlite.open(path) as owner:
        owner.create_queue("q")
        mq = asyncio.run(mqlite.open_async(path))
        in_child(lambda: asyncio.run(mq.send("q", "from the child")))
        asyncio.run(mq.close())
        assert owner.stats("q").total == 1


PARENT = """
import os, signal, sys, time, mqlite
from mqlite.stores.sqlite import forking
forking._WAIT_S = 60
mq = mqlite.open(sys.argv[1])
mq.create_queue("q")
if os.fork():
    signal.pause()
mq.send("q", "forked")
print("ready", flush=True)
while mq.remote:
    time.sleep(0.01)
print("took over", flush=True)
sys.stdin.read()
with mq.transaction() as tx:
    tx.send("q", "by its owner")
mq.close()
print("closed", flush=True)
"""


@forks
def test_a_child_takes_over_from_a_parent_that_was_killed(path: Path) -> None:
    """And SQLite has locks on the file again, without which another process would spoil its log."""
    command = [sys.executable, "-c", PARENT, str(path)]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        process.kill()
        assert process.stdout.readline() == "took over\n"
        with mqlite.open(path) as mq:
            assert mq.remote
            assert mq.stats("q").total == 1
            with closing(sqlite3.connect(path)) as connection, connection:
                mqlite.outbox(connection).send("q", "beside it")
            process.stdin.close()
            assert process.stdout.readline() == "closed\n"
            assert mq.stats("q").total == 3


@forks
def test_a_child_inherits_no_lock_that_somebody_has_at_that_moment(path: Path) -> None:
    def send() -> None:
        while not over.is_set():
            mq.send("busy", "x")
            mq.peek("busy")

    def work() -> None:
        with mq.transaction() as tx:
            tx.send("q", "x")

    over = threading.Event()
    with mqlite.open(path) as mq:
        for queue in ("q", "busy"):
            mq.create_queue(queue)
        threads = [start(send) for _ in range(3)]
        for _ in range(5):
            in_child(work)
        over.set()
        for thread in threads:
            thread.result()
        assert mq.stats("q").total == 5


@forks
def test_an_open_transaction_stays_with_the_parent(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forking, "_WAIT_S", 0)

    def work() -> None:
        with pytest.raises(mqlite.WrongProcess, match="begin another"):
            tx.send("q", "never")
        mq.list_queues()
        with (
            pytest.raises(mqlite.WrongProcess, match="end transactions before a fork"),
            mq.transaction(),
        ):
            pass

    with mqlite.open(path) as mq:
        mq.create_queue("q")
        with mq.transaction() as tx:
            tx.send("q", "kept")
            in_child(work)
            tx.send("q", "kept, too")
        assert mq.stats("q").total == 2


@forks
def test_a_queue_in_memory_stays_with_the_parent() -> None:
    def work() -> None:
        with pytest.raises(mqlite.WrongProcess):
            mq.send("q", "never")

    with mqlite.open(":memory:") as mq:
        mq.create_queue("q")
        in_child(work)


WHILE_IMPORTING = """
import os, signal, sys, threading, mqlite
from mqlite.embedded.sharing.address import knock
mq = mqlite.open(sys.argv[1])
importing, forking = threading.Event(), threading.Event()

def hold_up(event, arguments):
    if event == "exec" and getattr(arguments[0], "co_filename", "").endswith("frames.py"):
        importing.set()
        forking.wait()

sys.addaudithook(hold_up)
knock(mq.opened.location.path)
importing.wait()
os.register_at_fork(before=forking.set)
if not os.fork():
    signal.alarm(50)
    mq.create_queue("q")
    os._exit(0)
sys.exit(os.wait()[1] != 0)
"""


@forks
def test_a_fork_while_the_owner_prepares_for_its_first_peer(path: Path) -> None:
    """As gunicorn's second worker is forked when the first one knocks."""
    command = [sys.executable, "-c", WHILE_IMPORTING, str(path)]
    subprocess.run(command, check=True, timeout=PATIENCE_S)


@forks
def test_the_child_of_a_caller_gets_its_own_answers(path: Path) -> None:
    def call() -> None:
        assert mq.call("q", timeout=PATIENCE_S) == 42

    with mqlite.open(path) as mq:
        mq.create_queue("q")
        receiver = mq.receiver("q")
        running = start(receiver.run, lambda _: 42)
        call()
        in_child(call)
        call()
        receiver.stop()
        running.result(PATIENCE_S)
