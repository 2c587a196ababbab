"""Keeps CPU-bound threads from prolonging this process's hold on SQLite's write lock.

Each call into SQLite releases the GIL. A CPU-bound thread then keeps the GIL for a whole *switch
interval*, 5 ms by default. So every statement of a transaction can take 5 ms longer, and other
processes must wait for the write lock all that time.
"""

from __future__ import annotations

import os
import sys
from time import process_time, thread_time
from typing import Final

_CONTENDED_S: Final = 0.004
"""The GIL counts as contended if other threads run for this long during two system calls."""
_SHORT_INTERVAL_S: Final = 0.00002


def is_gil_contended() -> bool:
    """Whether other threads are keeping the GIL busy, measured across two system calls.

    Each call into SQLite would then be slow, so this process should avoid taking the write lock.
    """
    # `process_time() - thread_time()` is the processor time that all other threads have used. The
    # two `os.access` calls serve only to release the GIL, as calls into SQLite would.
    before = process_time() - thread_time()
    os.access(os.devnull, os.F_OK)
    os.access(os.devnull, os.F_OK)
    return process_time() - thread_time() - before > _CONTENDED_S


class ShortSwitchInterval:
    """Shortens the interpreter's switch interval while this process holds the write lock, so
    that the writing thread gets the GIL back quickly."""

    def __init__(self) -> None:
        self.saved_interval_s = 0.0
        """The interval to restore, or 0 while it is not shortened."""

    def shorten(self) -> None:
        saved = sys.getswitchinterval()
        # Leave the interval alone if another store or the application has already shortened it.
        if saved > 2 * _SHORT_INTERVAL_S:
            self.saved_interval_s = saved
            sys.setswitchinterval(_SHORT_INTERVAL_S)

    def restore(self) -> None:
        """Undoes `shorten`. Call it only while `saved_interval_s` is nonzero."""
        # Add a little, because CPython truncates the interval to whole microseconds.
        sys.setswitchinterval(self.saved_interval_s + 1e-7)
        self.saved_interval_s = 0.0
