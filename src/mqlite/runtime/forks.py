"""Detects forks and gevent's monkey-patching, and resets process state after them.

A forked child lacks its parent's other threads, and may inherit locks that they held. gevent's
*patch* replaces the standard library's threads with greenlets, which take turns on a single thread.
Waiting on a lock or socket from before the patch would block all greenlets.

Modules register functions that reset their state, using `on_fork` and `after_gevent_patch`.
`reset_if_forked_and_get_pid` runs those functions when needed, and Python calls it after each fork.
But Python does not notice a fork made by C code, such as the web server uWSGI. So every public
entry point of mqlite also checks for a fork.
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
"""The value of `threading.Lock` at the last reset. gevent's patch replaces `threading.Lock`, so a
different value shows that gevent has patched since then."""

_after_fork: Final[list[Callable[[], object]]] = []
_before_patch: Final[list[Callable[[], object]]] = []
_after_patch: Final[list[Callable[[], object]]] = []
_reset_locks: Final[dict[object, threading.Lock]] = {}
"""The locks that let only one thread run the resets, by process id and value of `threading.Lock`.

That key yields a new lock after each fork or patch. After a fork, the parent's lock might be held
by a thread that the child does not have. After a patch, waiting for an older lock would block all
greenlets.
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
    """Stops mqlite's threads. gevent calls this function, as a plugin, just before it patches.

    If an application applies the patch during an import, and another thread is running, the import
    fails. So mqlite's threads must end first.
    """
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
    """Whether this is the master process of a web server, which forks the server's workers.

    mqlite must not run background threads in these masters:

    - uWSGI's master can fork at any moment. If a background thread holds the GIL at that moment,
      the new worker hangs.
    - In a gunicorn master that gevent has patched, background threads are greenlets. The master
      stops running its greenlets, so they would never release the locks that they hold.
    """
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is not None and hasattr(uwsgi, "masterpid"):
        # Workers have ids from 1. `masterpid` is 0 if uWSGI runs without a master process.
        return bool(uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid()))
    return "gunicorn.arbiter" in sys.modules and is_gevent_patched() and _in_arbiter()


def _in_arbiter() -> bool:
    """Whether this is gunicorn's master, which gunicorn calls the arbiter.

    Only the call stack of the main greenlet distinguishes the master from a worker. A worker is
    forked from the master, so its stack has the arbiter's frames, followed by the worker's frames.
    The search therefore starts at the innermost frame, and stops at the first frame of either kind.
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
