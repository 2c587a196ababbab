"""A handle in a forked process opens the file again."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from subprocess import PIPE

import pytest

import mqlite
from mqlite.stores.sqlite import fork_safety
from support.forking import forked, forks, in_child
from support.patience import PATIENCE_S, eventually, start


@pytest.fixture(autouse=True)
def patient_forks(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine a commit may take so long that it is taken for an open transaction."""
    monkeypatch.setattr(fork_safety, "_LOCK_WAIT_S", PATIENCE_S)


@forks
@pytest.mark.parametrize("second", [False, True])
def test_the_childs_handle_works(path: Path, second: bool) -> None:
    def work() -> None:
        [message] = mq.receive("q")
        with mq.transaction() as tx:
            tx.complete("q", message.seq_number, message.lock_token)
            tx.send("q", "from the child")
        mq.close()
        with pytest.raises(mqlite.Closed):
            mq.send("q", "never")

    with mqlite.open(path) as first, mqlite.open(path) as other:
        mq = other if second else first
        first.create_queue("q")
        mq.send("q", "from the parent")
        in_child(work)
        [message] = mq.receive("q")
        assert message.text == "from the child"
        in_child(mq.close)
        message.complete()


@forks
def test_an_async_handle_works_in_the_child(path: Path) -> None:
    with mqlite.open(path) as first:
        first.create_queue("q")
        mq = asyncio.run(mqlite.open_async(path))
        in_child(lambda: asyncio.run(mq.send("q", "from the child")))
        asyncio.run(mq.close())
        assert first.stats("q").total == 1


PARENT = """
import ctypes, os, signal, sys, mqlite
mq = mqlite.open(sys.argv[1])
mq.create_queue("q")
first = mq.enqueue("q", "parent").id
fork = ctypes.PyDLL(None).fork if sys.argv[2] == "C" else os.fork
if fork():
    print(mq.enqueue("q", "parent").id[-12:], flush=True)
    sys.stdin.readline()
    mq.close() if sys.argv[3] == "closes" else os.kill(os.getpid(), signal.SIGKILL)
    os._exit(0)
with open(sys.argv[1] + ".go") as go:
    go.read()
print(mq.enqueue("q", "child").id[-12:], flush=True)
mq.close()
"""


@forks
@pytest.mark.parametrize("parent", ["closes", "dies"])
@pytest.mark.parametrize("fork", ["Python", "C"])
def test_a_child_whose_parent_is_gone_does_not_damage_the_write_ahead_log(
    path, other, fork, parent
) -> None:
    """A fork in C, as uWSGI makes, runs no hook: the child has the parent's connections until its
    first call, and must not take them for the last ones then."""
    os.mkfifo(go := f"{path}.go")
    command = [sys.executable, "-c", PARENT, str(path), fork, parent]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True) as process:
        parents_id = process.stdout.readline()
        process.stdin.close()
        process.wait()
        crashing = other().open()
        crashing.run("mq.send('q', 'only in the log')")
        crashing.kill()
        Path(go).write_text("")
        assert process.stdout.read() not in ("", parents_id)
    with mqlite.open(path) as mq:
        texts = [message.text for message in mq.peek("q")]
        assert (texts, mq.examine()) == (["parent", "parent", "only in the log", "child"], [])


@forks
def test_a_child_does_not_keep_its_parents_leases_alive(mq, other) -> None:
    parent = other().open()
    parent.run("mq.send('q', 'x'); mq.receive('q')")
    child = parent.value("os.fork() or time.sleep(100)")
    try:
        parent.process.kill()
        assert len(mq.receive("q", wait="20s")) == 1
    finally:
        os.kill(child, signal.SIGKILL)
        parent.kill()


@forks
@pytest.mark.realtime
def test_a_fork_while_a_thread_waits_for_the_write_lock(mq, other, monkeypatch) -> None:
    monkeypatch.setattr(fork_safety, "_LOCK_WAIT_S", 0.2)
    locker = other().open()
    locker.run("transaction = mq.transaction(); transaction.__enter__()")
    sending = start(mq.send, "q", "x")
    eventually(lambda: mq.core.store._committer.is_write_lock_contended)
    child = forked(lambda: mq.stats("q"))
    locker.kill()
    assert (os.waitpid(child, 0)[1], sending.result()) == (0, 1)


@forks
def test_a_child_inherits_no_lock_that_another_thread_holds(path: Path) -> None:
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
    monkeypatch.setattr(fork_safety, "_LOCK_WAIT_S", 0)

    def work() -> None:
        with pytest.raises(mqlite.WrongProcess, match="begin another"):
            tx.send("q", "never")
        with pytest.raises(mqlite.WrongProcess, match="end transactions before a fork"):
            mq.list_queues()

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


@forks
def test_a_forked_caller_gets_its_own_replies(path: Path) -> None:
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
