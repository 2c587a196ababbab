"""Creates background threads that never continue in a forked child, even under gevent."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from types import MethodType
from typing import Any, Final

from mqlite.runtime import forks

_OWNER_PID: Final = "mqlite_process"
"""The name of the greenlet attribute that holds the id of the process in which it may run."""


def new_daemon_thread(work: Callable[[], object], name: str) -> threading.Thread:
    """Returns a daemon thread that has not been started yet."""

    def run() -> None:
        if forks.is_gevent_patched():
            _run_only_in_this_process(work)
        else:
            work()

    return threading.Thread(target=run, name=name, daemon=True)


def _run_only_in_this_process(work: Callable[[], object]) -> None:
    """Runs `work` in the current greenlet, and keeps a forked child from resuming that greenlet.

    Under gevent a thread is a greenlet, which survives a fork and would use the parent's
    connections. Killing it in the child would run its cleanup on those connections too. gevent
    resumes a greenlet by calling its `switch` or `throw` method. So this function replaces both
    with methods that do nothing in another process.
    """
    current = sys.modules["greenlet"].getcurrent()
    greenlet_class, attributes = type(current), vars(current)

    def switch(self: Any, *arguments: Any) -> Any:
        return greenlet_class.switch(self, *arguments) if in_owner_process() else None

    def throw(self: Any, *arguments: Any) -> Any:
        return greenlet_class.throw(self, *arguments) if in_owner_process() else None

    def in_owner_process() -> bool:
        return attributes.get(_OWNER_PID) in (None, os.getpid())

    # Freeing a greenlet kills it too. The bound methods hold a reference to this greenlet, which
    # keeps a child from freeing it.
    guards = {"switch": MethodType(switch, current), "throw": MethodType(throw, current)}
    attributes.update(guards, **{_OWNER_PID: os.getpid()})
    try:
        work()
    finally:
        for name in (*guards, _OWNER_PID):
            del attributes[name]


def _let_forking_greenlet_continue() -> None:
    """Lets the forking greenlet continue in the child, because a job handler may fork on
    purpose."""
    if forks.is_gevent_patched():
        attributes = vars(sys.modules["greenlet"].getcurrent())
        if _OWNER_PID in attributes:
            attributes[_OWNER_PID] = os.getpid()


forks.on_fork(_let_forking_greenlet_continue)
