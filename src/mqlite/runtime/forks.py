"""Detects forks and gevent's monkey-patching, and resets process state after them.

Modules register functions that reset their state with `on_fork` and `after_gevent_patch`.
`reset_if_forked_and_get_pid` runs those functions when needed. Every public entry point of mqlite
calls it, because Python's fork hooks do not run if a server forks in C, as uWSGI does.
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

last_seen_pid = os.getpid()
"""The process id at the last reset. If `os.getpid()` differs, the process has forked."""
_lock_factory = threading.Lock
"""`threading.Lock` at the last reset. gevent replaces it when it patches, so a difference shows
that gevent has patched since."""

_after_fork: Final[list[Callable[[], object]]] = []
_before_patch: Final[list[Callable[[], object]]] = []
_after_patch: Final[list[Callable[[], object]]] = []
_reset_locks: Final[dict[object, threading.Lock]] = {}
"""The locks that let only one thread run the resets, by process id and lock factory.

Each fork gets a new lock, because a child could inherit the old one while it is locked. Each patch
gets one too, because a lock from before gevent's patch would block all greenlets.
"""


def on_fork(reset: Callable[[], object]) -> None:
    """Call `reset` in every forked child, before the child uses mqlite."""
    _after_fork.append(reset)


def before_gevent_patch(stop: Callable[[], object]) -> None:
    """Call `stop` when gevent is about to patch. Callbacks run in reverse order of registration."""
    _before_patch.append(stop)


def after_gevent_patch(reset: Callable[[], object]) -> None:
    """Call `reset` once gevent has patched. It should replace locks and sockets that were created
    before the patch, because waiting on those would block all greenlets."""
    _after_patch.append(reset)


def reset_if_forked_and_get_pid() -> int:
    """Return the process id, after resetting any state that a fork or a patch has invalidated."""
    global last_seen_pid, _lock_factory
    current = os.getpid()
    if current != last_seen_pid or threading.Lock is not _lock_factory:
        with _reset_locks.setdefault((current, threading.Lock), new_lock()):
            if current != last_seen_pid:
                for reset in _after_fork:
                    reset()
                last_seen_pid = current
            if threading.Lock is not _lock_factory:
                for reset in _after_patch:
                    reset()
                _lock_factory = threading.Lock
    return current


def prepare_for_patch(event: Any) -> None:
    """A gevent plugin that stops mqlite's threads before gevent patches. This is needed because an
    import that applies the patch fails if another thread is running meanwhile."""
    if is_gevent_patched() or not event.will_patch_module("thread"):
        return
    reset_if_forked_and_get_pid()
    for stop in reversed(_before_patch):
        stop()
    deadline = time.monotonic() + _JOIN_TIMEOUT_S
    for thread in threading.enumerate():
        if thread.name.startswith("mqlite") and thread is not threading.current_thread():
            with suppress(RuntimeError):  # the thread has not started yet
                thread.join(max(deadline - time.monotonic(), 0))


def is_gevent_patched(module: str = "threading") -> bool:
    """Whether gevent has patched this module of the standard library."""
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return is_patched is not None and bool(is_patched(module))


def is_prefork_master() -> bool:
    """Whether this is a server's master process, in which no background thread may run.

    uWSGI's master can fork at any moment, and the new worker hangs if another thread holds the GIL
    at that moment. In a gunicorn master that gevent has patched, background threads are greenlets.
    The master stops running them, so they never release the locks that they hold.
    """
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is not None and hasattr(uwsgi, "masterpid"):
        # Workers have ids from 1. `masterpid` is 0 if uWSGI runs without a master process.
        return bool(uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid()))
    return "gunicorn.arbiter" in sys.modules and is_gevent_patched() and _in_arbiter()


def _in_arbiter() -> bool:
    """Whether this is gunicorn's master, which gunicorn calls the arbiter.

    Only the main greenlet's stack distinguishes the master from a worker. A worker is forked from
    the master, so its stack has the arbiter's frames too, with its own frames on top. Therefore the
    innermost frame from either the arbiter or a worker decides.
    """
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
    os.register_at_fork(after_in_child=reset_if_forked_and_get_pid)
