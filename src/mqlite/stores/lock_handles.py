"""Handles that record whether a caller holds a lock, so that the lock is released exactly once.

These classes make sure that an interrupt cannot leak the lock.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator


class LockHandle:
    """Records whether one caller holds a lock. Another thread may acquire the lock on behalf of
    that caller.

    An interrupt between acquiring the lock and setting `held` would leak the lock. CPython runs
    signal handlers right after an ordinary call such as `lock.acquire(False)`. So the methods write
    `(self.held,) = map(lock.acquire, (False,))` instead. That line makes the same call while
    unpacking the `map`, and CPython runs no signal handler between the unpacking and the
    assignment.
    """

    __slots__ = ("held", "lock")

    def __init__(self, lock: threading.Lock) -> None:
        self.held = False
        self.lock = lock

    def try_acquire(self) -> bool:
        (self.held,) = map(self.lock.acquire, (False,))
        return self.held

    def acquire_within(self, seconds: float) -> bool:
        """Waits up to `seconds` for the lock. Returns whether it was acquired."""
        (self.held,) = map(self.lock.acquire, (True,), (seconds,))
        return self.held

    def release_if_held(self) -> None:
        if self.held:
            self.held = False
            self.lock.release()


class TransactionLockHandle(LockHandle):
    """A lock handle for a transaction, whose work may have to be undone before the lock is
    released.

    If the handle holds the lock, `undo_and_release()` calls `undo` and then releases the lock. An
    ordinary Python method could be interrupted before its first line, and would then leak the lock.
    So `undo_and_release` is the `close` method of a paused generator. `close` is written in C, and
    jumps straight to the generator's `finally` block.
    """

    __slots__ = ("undo_and_release",)

    def __init__(self, lock: threading.Lock, undo: Callable[[], None] | None = None) -> None:
        super().__init__(lock)
        releaser = self._release_when_closed(undo)
        next(releaser)
        self.undo_and_release = releaser.close

    def _release_when_closed(self, undo: Callable[[], None] | None) -> Generator[None]:
        """A generator that pauses at its `yield`, and does the cleanup when it is closed."""
        try:
            yield
        finally:
            if self.held:
                try:
                    if undo is not None:
                        undo()
                finally:
                    self.held = False
                    self.lock.release()
