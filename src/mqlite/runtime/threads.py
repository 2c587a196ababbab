"""Creates background threads that do not keep running in a forked child process.

A thread that kept running in the child would use the parent's database connections. Ordinary
threads do not survive a fork. But the gevent library replaces threads with *greenlets*, which are
coroutines in the process's memory. A fork copies greenlets, so they need a guard.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from types import MethodType
from typing import Any, Final

from mqlite.runtime import forks

_OWNER_PID: Final = "mqlite_process"
"""The name of an attribute that this module sets on a greenlet. The attribute holds the id of the
only process in which the greenlet may run."""
running_thread_ids: Final[set[int]] = set()
"""The running threads from `new_daemon_thread`, which distinguishes them from the application's."""


def new_daemon_thread(work: Callable[[], object], name: str) -> threading.Thread:
    """Returns a daemon thread that has not been started yet."""

    def run() -> None:
        running_thread_ids.add(ident := threading.get_ident())
        try:
            if forks.is_gevent_patched():
                _run_only_in_this_process(work)
            else:
                work()
        finally:
            running_thread_ids.discard(ident)

    return threading.Thread(target=run, name=name, daemon=True)


def _run_only_in_this_process(work: Callable[[], object]) -> None:
    """Runs `work` in the current greenlet, and keeps a forked child from resuming that greenlet.

    gevent resumes a greenlet by calling the greenlet's `switch` or `throw` method. This function
    replaces both methods with versions that do nothing in a forked child.

    The child's copy of the greenlet therefore stays paused forever. Killing the copy would be
    unsafe, because its `finally` blocks would run, and could use the parent's connections.
    """
    current = sys.modules["greenlet"].getcurrent()
    greenlet_class, attributes = type(current), vars(current)

    def switch(self: Any, *arguments: Any) -> Any:
        return greenlet_class.switch(self, *arguments) if in_owner_process() else None

    def throw(self: Any, *arguments: Any) -> Any:
        return greenlet_class.throw(self, *arguments) if in_owner_process() else None

    def in_owner_process() -> bool:
        return attributes.get(_OWNER_PID) in (None, os.getpid())

    # Python kills a greenlet when nothing refers to it any more. These bound methods refer to the
    # greenlet, so the copy in a child stays alive.
    guards = {"switch": MethodType(switch, current), "throw": MethodType(throw, current)}
    attributes.update(guards, **{_OWNER_PID: os.getpid()})
    try:
        work()
    finally:
        for name in (*guards, _OWNER_PID):
            del attributes[name]


def _let_forking_greenlet_continue() -> None:
    """Runs in the child after a fork, and allows the greenlet that called `fork` to continue there.
    A job's handler may fork on purpose, and the handler must then keep running in the child."""
    if forks.is_gevent_patched():
        attributes = vars(sys.modules["greenlet"].getcurrent())
        if _OWNER_PID in attributes:
            attributes[_OWNER_PID] = os.getpid()


forks.on_fork(_let_forking_greenlet_continue)
