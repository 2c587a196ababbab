"""Fork detection by process id.

Python's fork hooks do not run where a server forks in C, as uWSGI does. So every public entry point
calls `check`, and modules reset their state with `on_fork`.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from typing import Final

pid = os.getpid()
"""The process id as of the last `check`."""

_resets: Final[list[Callable[[], object]]] = []
_resetting: Final[dict[int, threading.Lock]] = {}
"""A lock for each process: an inherited one may be held by a thread that the child lacks."""


def on_fork(reset: Callable[[], object]) -> None:
    """Call `reset` in every forked child, before the child uses mqlite."""
    _resets.append(reset)


def check() -> int:
    """Return the process id, after resetting inherited state if this is a new child."""
    global pid
    current = os.getpid()
    if current != pid:
        with _resetting.setdefault(current, threading.Lock()):
            if current != pid:
                for reset in _resets:
                    reset()
                pid = current
    return current


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=check)
