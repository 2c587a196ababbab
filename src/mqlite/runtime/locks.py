"""Creates locks that a `with` block releases even if a signal handler raises.

Python 3.14 checks for signals after a lock's `__enter__` has returned, but before the block that
would release the lock has begun (CPython issue 148874). Ctrl-C at that moment would leave the lock
held for good, so on that version every lock is wrapped. Other versions get plain locks.
"""

from __future__ import annotations

import sys
import threading
from typing import Any, Final, cast

WITH_STATEMENT_CAN_LEAK_LOCK: Final = sys.version_info[:2] == (3, 14)


class WrappedLock:
    """A lock whose `__enter__` is written in Python, because the interpreter does not check for
    signals when a Python function returns. Its other methods are the lock's own C methods, which
    cannot be interrupted."""

    __slots__ = ("__exit__", "_lock", "acquire", "release")

    def __init__(self, lock: Any) -> None:
        self._lock = lock
        self.acquire = lock.acquire
        self.release = lock.release
        self.__exit__ = lock.__exit__

    def __enter__(self) -> bool:
        # This is `self.acquire(True)`, but is safe from interrupts; see `interrupts.try_acquire`.
        (acquired,) = map(self.acquire, (True,))
        return acquired  # type: ignore[no-any-return]  # `cast` would be another call

    def __getattr__(self, name: str) -> Any:
        return getattr(self._lock, name)


def new_lock() -> threading.Lock:
    """Use this instead of `threading.Lock`."""
    lock = threading.Lock()
    return cast("threading.Lock", WrappedLock(lock)) if WITH_STATEMENT_CAN_LEAK_LOCK else lock


def new_rlock() -> threading.RLock:
    """Use this instead of `threading.RLock`."""
    lock = threading.RLock()
    return cast("threading.RLock", WrappedLock(lock)) if WITH_STATEMENT_CAN_LEAK_LOCK else lock
