"""One loop serves all children, and the watchdog does not wait for it."""

import socket
import sqlite3
from contextlib import closing
from unittest.mock import Mock

import psutil
import pytest

from mqlite.supervisor.child_selector import ChildSelector
from supervisor.conftest import alive
from support.patience import eventually


@pytest.mark.parametrize("children", [1, 8])
def test_a_supervisor_on_a_file_has_at_most_six_threads(site, children):
    site.mq.create_queue("q")
    names = [str(number) for number in range(children)]
    for name in names:
        site.enqueue("wait", name)
    worker = site.start("--processes", str(children), timeout="10m")
    assert len({site.until("began", name) for name in names}) == children
    assert psutil.Process(worker.pid).num_threads() <= 6
    site.open(*names)
    assert {site.finished(name).state for name in names} == {"completed"}
    assert psutil.Process(worker.pid).num_threads() <= 6


@pytest.mark.parametrize("fault", ["timeout", "crash"])
@pytest.mark.realtime
def test_children_are_killed_and_replaced_while_a_database_call_blocks(site, fault):
    site.mq.create_queue("q", max_delivery_count=1)
    site.mq.create_queue("other")
    site.declare({"q": {"timeout": "3s", "grace": 0} if fault == "timeout" else {}, "other": {}})
    site.enqueue("wait", "neighbor", "other")
    worker = site.start()
    child = site.until("began", "neighbor")
    site.enqueue("sleep" if fault == "timeout" else "segfault-later", "a")
    site.until("began", "a")
    with closing(sqlite3.connect(site.folder / "mq.db", isolation_level=None, timeout=60)) as other:
        other.execute("BEGIN IMMEDIATE")
        site.open("neighbor")  # the loop blocks in its completion
        site.until("ended", "neighbor")
        site.open("a")
        eventually(lambda: not alive(child))
        eventually(lambda: {each.pid for each in psutil.Process(worker.pid).children()} - {child})
        other.rollback()
    assert ("TimeoutError" if fault == "timeout" else "WorkerCrashed") in site.finished("a").error
    assert site.finished("neighbor").state == "completed"


def test_the_loop_sleeps_again_after_it_has_seen_another_threads_send():
    ours, theirs = socket.socketpair()
    with ours, theirs, closing(ChildSelector()) as selector:
        child, wakeups = Mock(process=Mock(socket=ours), unsent_bytes=b"being sent"), []
        selector.read_callbacks[child] = wakeups.append
        selector.request_update()
        selector.sleep(0)
        child.unsent_bytes = b""
        for _ in range(5):
            selector.sleep(0)
        assert wakeups == [child]
