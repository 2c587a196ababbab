"""A shared/exclusive lock for this process's writes to a libSQL server."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic

from mqlite.errors import Unavailable
from mqlite.runtime.interrupts import try_acquire
from mqlite.runtime.locks import new_lock
from mqlite.stores.lock_handles import LockHandle


class SharedWriteLock:
    """Lets ordinary operations write concurrently, but gives the application's transaction
    (`mq.transaction()`) exclusive access.

    The server ends an open transaction if another writer is waiting for it. So the other writers of
    this process wait here instead.

    An operation holds `lock` only for a moment, to add itself to `_active_writers`. A transaction
    keeps `lock`, which stops new operations, and then waits for the active ones to finish. The
    methods raise Unavailable at their deadline (monotonic seconds).
    """

    def __init__(self) -> None:
        self.lock = new_lock()
        self.wait_count = 0
        """The number of operations that had to wait, and then got access."""
        self.waited_s = 0.0
        """Their total waiting time."""
        self._active_writers = 0
        """The number of operations that have shared access."""
        self._writer_finished = threading.Condition()

    @contextmanager
    def shared(self, deadline: float) -> Iterator[None]:
        """Holds shared access for the block."""
        self._acquire_counting_waits(deadline)
        with self._writer_finished:
            self._active_writers += 1
        self.lock.release()
        try:
            yield
        finally:
            with self._writer_finished:
                self._active_writers -= 1
                self._writer_finished.notify_all()

    def acquire_exclusive(self, lock_handle: LockHandle, deadline: float) -> None:
        """Takes exclusive access, which lasts until the caller releases `lock` through
        `lock_handle`.

        `lock_handle.held` says whether the lock was acquired. It can be true even if this method
        raises, so the caller must always release the handle.
        """
        # This means `lock_handle.held = lock.acquire(True, timeout)`. After a plain call, Ctrl-C
        # could arrive before the assignment, and the lock would never be released. Unpacking a
        # `map` makes the call without giving signal handlers that chance to run.
        (lock_handle.held,) = map(self.lock.acquire, (True,), (max(0.0, deadline - monotonic()),))
        if not lock_handle.held:
            raise _timeout_error()
        with self._writer_finished:
            if not self._writer_finished.wait_for(
                lambda: not self._active_writers, max(0.0, deadline - monotonic())
            ):
                raise _timeout_error()

    def _acquire_counting_waits(self, deadline: float) -> None:
        """Acquires `lock`, and updates the statistics if it had to wait."""
        # `try_acquire` acquires a lock within a timeout, by default 0, and returns whether it did.
        if try_acquire(self.lock):
            return
        started = monotonic()
        if not try_acquire(self.lock, max(0.0, deadline - started)):
            raise _timeout_error()
        self.wait_count += 1
        self.waited_s += monotonic() - started


def _timeout_error() -> Unavailable:
    return Unavailable(
        "a transaction is open on the database, and nothing else can be written",
        reason="database_locked",
        retry_after=1,
    )
