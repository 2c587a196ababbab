"""A `with` block releases mqlite's locks whenever a signal handler raises."""

import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import mqlite
from mqlite.runtime.locks import WrappedLock

INTERRUPTED = """
import random, signal, threading
from mqlite.runtime.locks import WrappedLock, new_lock

def interrupt(*_):
    raise KeyboardInterrupt

def use(lock):
    with lock:
        pass

signal.signal(signal.SIGALRM, interrupt)
delays = random.Random(1)
for _ in range(300):
    for lock in (new_lock(), WrappedLock(threading.Lock())):
        try:
            signal.setitimer(signal.ITIMER_REAL, delays.uniform(1e-5, 1e-4))
            while True:
                use(lock)
        except KeyboardInterrupt:
            assert not lock.locked()
"""


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGALRM")
def test_no_interrupt_leaves_a_lock_held():
    subprocess.run([sys.executable, "-c", INTERRUPTED], check=True)


@pytest.mark.parametrize("kind", [threading.Lock, threading.RLock])
def test_a_wrapped_lock_works_in_a_condition(kind):
    condition = threading.Condition(WrappedLock(kind()))
    with condition:
        assert not condition.wait(0)
    with pytest.raises(RuntimeError):
        condition.notify()


def test_every_lock_comes_from_one_module():
    sources = Path(mqlite.__file__).parent.rglob("*.py")
    direct = [
        each for each in sources if re.search(r"threading\.R?Lock\(", each.read_text("utf-8"))
    ]
    assert [each.parts[-2:] for each in direct] == [("runtime", "locks.py")]
