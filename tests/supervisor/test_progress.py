"""Jobs start in a busy child, and are not harmed by what earlier jobs did to it."""

import os
import signal
import sys

import pytest

from support.patience import eventually

SMALL_BUFFERS = """
import runpy, socket, sys
create = socket.socketpair

def socketpair():
    pair = create()
    for each in pair:
        each.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)  # Linux doubles it.
    return pair

socket.socketpair = socketpair
del sys.argv[1:4]
runpy.run_module("mqlite", run_name="__main__")
"""


@pytest.mark.parametrize(("gil_ms", "count"), [(50, 8), (400, 1)])
def test_large_jobs_start_next_to_one_that_keeps_the_gil(site, gil_ms, count):
    """The socket has macOS's buffer of 8 KiB. With 400 ms, no job can start within a second."""
    site.declare({"q": {"concurrency": 16}}, gil_ms=gil_ms)
    site.mq.create_queue("q")
    site.enqueue("compute", "long")
    site.start(within=[sys.executable, "-c", SMALL_BUFFERS])
    site.until("began", "long")
    names = [f"n{number}" for number in range(count)]
    for name in names:
        site.mq.enqueue("q", json=["return", name, "x" * 900_000], id=name)
    for name in names:
        site.until("began", name)
    site.open("long")
    assert {site.finished(name).attempts for name in names} == {1}


def test_a_worker_warns_when_it_takes_a_job_back(site):
    site.mq.create_queue("q")
    site.declare({"q": {"concurrency": 2, "async": True}})
    site.enqueue("block", "stuck")
    site.start()
    site.until("began", "stuck")
    site.enqueue("return", "next")
    eventually(lambda: "has not started a job within 1 s" in site.log)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_job_that_resets_signal_handlers_does_not_endanger_the_next(site, is_async):
    site.declare({"q": {"async": is_async}})
    site.mq.create_queue("q", max_delivery_count=1)
    site.enqueue("reset-signals", "first")
    site.enqueue("break-pipe", "writer")
    site.enqueue("wait", "last")
    site.start()
    child = site.until("began", "last")
    assert child == site.until("began", "first")
    os.kill(child, signal.SIGTERM)
    eventually(lambda: "it was sent a signal to stop" in site.log)
    site.open("last")
    assert {site.finished(name).state for name in ("writer", "last")} == {"completed"}


def test_shared_memory_counts_toward_the_limit_but_a_mapped_file_does_not(site):
    site.declare({"q": {}}, disk="/var/tmp")  # The usual temporary folder may be in memory.
    site.mq.create_queue("q")
    for action, name in ("map-file", "file"), ("return", "next"), ("map-memory", "memory"):
        site.enqueue(action, name)
    site.start("--max-memory-per-child=150MB")
    assert site.until("began", "file") == site.until("began", "memory")
    eventually(lambda: "it uses more than --max-memory-per-child" in site.log)
