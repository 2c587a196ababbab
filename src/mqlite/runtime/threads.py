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
            _run_confined(work)
        else:
            work()

    return threading.Thread(target=run, name=name, daemon=True)


def _run_confined(work: Callable[[], object]) -> None:
    """Runs `work` in a greenlet that a forked child never resumes.

    Under gevent a thread is a greenlet, which survives a fork and would use the parent's
    connections. Killing it in the child would run its cleanup on those connections too. So its
    `switch` and `throw` methods are replaced by ones that do nothing in another process.
    """
    current = sys.modules["greenlet"].getcurrent()
    greenlet_class, attributes = type(current), vars(current)

    def switch(self: Any, *arguments: Any) -> Any:
        return greenlet_class.switch(self, *arguments) if in_owner_process() else None

    def throw(self: Any, *arguments: Any) -> Any:
        return greenlet_class.throw(self, *arguments) if in_owner_process() else None

    def in_owner_process() -> bool:
        return attributes.get(_OWNER_PID) in (None, os.getpid())

    # The bound methods refer back to the greenlet. That also keeps a child from freeing the
    # greenlet, which would kill it.
    guards = {"switch": MethodType(switch, current), "throw": MethodType(throw, current)}
    attributes.update(guards, **{_OWNER_PID: os.getpid()})
    try:
        work()
    finally:
        for name in (*guards, _OWNER_PID):
            del attributes[name]


def _keep_forking_thread() -> None:
    """Lets the forking greenlet continue in the child, because a job handler may fork on
    purpose."""
    if forks.is_gevent_patched():
        attributes = vars(sys.modules["greenlet"].getcurrent())
        if _OWNER_PID in attributes:
            attributes[_OWNER_PID] = os.getpid()


forks.on_fork(_keep_forking_thread)
