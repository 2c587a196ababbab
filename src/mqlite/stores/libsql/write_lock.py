"""A shared/exclusive lock for this process's writes to a libSQL server.

While a caller's transaction is open, the process's other writers wait here, because the server ends
a transaction that another writer waits for.
"""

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

    The server ends an open transaction after 5 s if another writer is waiting for it. To prevent
    this, the other writers of this process wait for this lock instead of at the server.

    - An operation takes shared access. It holds `self.lock` only for a moment, to add itself to
      `_active_writers`.
    - A transaction takes exclusive access. It keeps holding `self.lock`, so that no new operation
      can start, and then waits for the active operations to finish.

    Each `deadline` is a `time.monotonic()` value. A method raises Unavailable if it has not got
    access by then.
    """

    def __init__(self) -> None:
        self.lock = new_lock()
        self.wait_count = 0
        """The number of operations that had to wait, and then got access."""
        self.waited_s = 0.0
        """Their total waiting time."""
        self._active_writers = 0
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
        """Takes exclusive access, which lasts until the caller releases `lock_handle`.

        This method sets `lock_handle.held` to record whether it has acquired `self.lock`. The
        method can still raise after that, so the caller must release the handle in every case.
        """
        # The next line means `lock_handle.held = self.lock.acquire(True, timeout)`, but is safe
        # from interrupts; see `LockHandle`.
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
        if try_acquire(self.lock):  # without a timeout, this does not wait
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
