"""Detects forks and gevent's monkey-patching, and resets process state after them.

Python's fork hooks do not run where a server forks in C, as uWSGI does. So every public entry point
calls `current_pid`, and modules reset their state with `on_fork` and `on_patch`.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, Final

from mqlite.runtime.locks import new_lock

_JOIN_TIMEOUT_S: Final = 2.0

pid = os.getpid()
"""The process id as of the last `current_pid`."""
_lock_factory = threading.Lock
"""`threading.Lock` as of the last `current_pid`. gevent replaces it when it patches, so a difference
shows that gevent has patched since."""

_after_fork: Final[list[Callable[[], object]]] = []
_before_patch: Final[list[Callable[[], object]]] = []
_after_patch: Final[list[Callable[[], object]]] = []
_reset_locks: Final[dict[object, threading.Lock]] = {}
"""The locks that let only one thread run the resets, by process id and lock factory. A single lock
could be inherited in a locked state, or predate gevent's patch."""


def on_fork(reset: Callable[[], object]) -> None:
    """Call `reset` in every forked child, before the child uses mqlite."""
    _after_fork.append(reset)


def before_patch(stop: Callable[[], object]) -> None:
    """Call `stop` when gevent is about to patch. Callbacks run in reverse order of registration."""
    _before_patch.append(stop)


def on_patch(reset: Callable[[], object]) -> None:
    """Call `reset` once gevent has patched: earlier locks and sockets would block all greenlets."""
    _after_patch.append(reset)


def current_pid() -> int:
    """Return the process id, after resetting any state that a fork or a patch has invalidated."""
    global pid, _lock_factory
    current = os.getpid()
    if current != pid or threading.Lock is not _lock_factory:
        with _reset_locks.setdefault((current, threading.Lock), new_lock()):
            if current != pid:
                for reset in _after_fork:
                    reset()
                pid = current
            if threading.Lock is not _lock_factory:
                for reset in _after_patch:
                    reset()
                _lock_factory = threading.Lock
    return current


def prepare_for_patch(event: Any) -> None:
    """A gevent plugin that stops our threads before gevent patches. If another thread is running
    during the patch, the import that triggers it fails."""
    if patched() or not event.will_patch_module("thread"):
        return
    current_pid()
    for stop in reversed(_before_patch):
        stop()
    deadline = time.monotonic() + _JOIN_TIMEOUT_S
    for thread in threading.enumerate():
        if thread.name.startswith("mqlite") and thread is not threading.current_thread():
            with suppress(RuntimeError):  # the thread has not started yet
                thread.join(max(deadline - time.monotonic(), 0))


def patched(module: str = "threading") -> bool:
    """Whether gevent has patched this module of the standard library."""
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return is_patched is not None and bool(is_patched(module))


def in_master() -> bool:
    """Whether this is a server's master process, in which no background thread may run.

    uWSGI can fork at any moment, and the worker hangs if another thread holds the GIL then. A
    gunicorn master that gevent has patched stops running greenlets, which then keep their locks.
    """
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is not None and hasattr(uwsgi, "masterpid"):
        # Workers have ids from 1. `masterpid` is 0 if uWSGI runs without a master process.
        return bool(uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid()))
    return "gunicorn.arbiter" in sys.modules and patched() and _in_arbiter()


def _in_arbiter() -> bool:
    """Whether this is gunicorn's master. Only the main greenlet's stack distinguishes it from a
    worker."""
    main = sys.modules["greenlet"].getcurrent()
    while main.parent is not None:
        main = main.parent
    frame: FrameType | None = main.gr_frame or sys._getframe()
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(("gunicorn.arbiter", "gunicorn.workers", "gunicorn.dirty")):
            return module == "gunicorn.arbiter"
        frame = frame.f_back
    return False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=current_pid)
