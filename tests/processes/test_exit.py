"""A program that ends without closing its queue."""

from __future__ import annotations

import subprocess
import sys

import mqlite
from support.patience import PATIENCE_S

PUBLISH_AND_DROP = """
import gc, sys, mqlite
mq = mqlite.open(sys.argv[1], share=False)
mq.subscribe("t", "s")
for _ in range(5):
    mq.publish_batch("t", [b""] * 1000, wait=False)
del mq
gc.collect()
"""


def test_buffered_messages_of_a_dropped_handle_are_written_at_exit(path):
    subprocess.run([sys.executable, "-c", PUBLISH_AND_DROP, path], check=True, timeout=PATIENCE_S)
    with mqlite.open(path) as mq:
        assert mq.stats("s").active == 5000


CLOSED_BY_FINALIZER = """
import sys, mqlite
def get_queue():
    with mqlite.open(sys.argv[1]) as mq:
        yield mq
mq = next(dependency := get_queue())
mq.subscribe("t", "s")
mq.publish("t", wait=False)
"""


def test_a_generator_that_closes_the_queue_during_the_exit_does_not_hang(path):
    command = [sys.executable, "-c", CLOSED_BY_FINALIZER, path]
    assert subprocess.check_output(command, stderr=subprocess.STDOUT, timeout=PATIENCE_S) == b""
    with mqlite.open(path) as mq:
        assert mq.stats("s").active == 1


PUBLISH_LATE = """
import atexit, sys, mqlite
@atexit.register  # before the queue's own hook, so it runs after it
def goodbye():
    mq.publish("t", wait=False)
mq = mqlite.open(sys.argv[1])
mq.subscribe("t", "s")
mq.publish("t", wait=False)
"""


def test_an_exit_hook_of_the_program_can_publish(path):
    subprocess.run([sys.executable, "-c", PUBLISH_LATE, path], check=True, timeout=PATIENCE_S)
    with mqlite.open(path) as mq:
        assert mq.stats("s").active == 2
