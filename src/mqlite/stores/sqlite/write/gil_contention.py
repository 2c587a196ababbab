"""Limits how long the write lock is held while other threads compete for the GIL."""

from __future__ import annotations

import os
import sys
from time import process_time, thread_time
from typing import Final

_CROWDED_S: Final = 0.004
_HURRIED_S: Final = 0.00002


def is_crowded() -> bool:
    """Whether other threads are keeping the GIL busy, measured across two system calls.

    Each call into SQLite would then be slow, so this process should avoid taking the write lock.
    """
    before = process_time() - thread_time()
    os.access(os.devnull, os.F_OK)
    os.access(os.devnull, os.F_OK)
    return process_time() - thread_time() - before > _CROWDED_S


class Hurry:
    """Shortens the interpreter's switch interval while this process holds the write lock.

    Each call into SQLite gives up the GIL, and a computing thread then keeps it for a whole interval,
    5 ms by default. Other processes would wait that long for every statement of a transaction.
    """

    def __init__(self) -> None:
        self.usual = 0.0
        """The interval to restore, or 0 while it is not shortened."""

    def begin(self) -> None:
        usual = sys.getswitchinterval()
        if usual > 2 * _HURRIED_S:  # otherwise another store or the application has shortened it
            self.usual = usual
            sys.setswitchinterval(_HURRIED_S)

    def end(self) -> None:
        sys.setswitchinterval(self.usual + 1e-7)  # CPython truncates to whole microseconds
        self.usual = 0.0
