"""A shared/exclusive lock for the writers of this process."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic

from mqlite.errors import Unavailable
from mqlite.runtime.interrupts import taken
from mqlite.stores.futures import LockHandle


class Gate:
    """Lets operations write concurrently, but gives a caller's transaction exclusive access.

    Other writers of this process wait here, because the server ends a transaction that another
    writer is waiting for. Holding `lock` keeps new writers out. The methods raise Unavailable at
    their deadline (monotonic seconds).
    """

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.waits = 0
        """The number of operations that had to wait, and then got access."""
        self.waited_s = 0.0
        """Their total waiting time."""
        self._inside = 0
        self._writer_left = threading.Condition()

    @contextmanager
    def shared(self, deadline: float) -> Iterator[None]:
        """Holds shared access for the block."""
        self._take(deadline)
        with self._writer_left:
            self._inside += 1
        self.lock.release()
        try:
            yield
        finally:
            with self._writer_left:
                self._inside -= 1
                self._writer_left.notify_all()

    def take(self, lock_handle: LockHandle, deadline: float) -> None:
        """Takes exclusive access until `lock_handle` is released. If this raises, the
        lock may still be held, so the caller must always release the handle."""
        (lock_handle.held,) = map(self.lock.acquire, (True,), (max(0.0, deadline - monotonic()),))
        if not lock_handle.held:
            raise _locked()
        with self._writer_left:
            if not self._writer_left.wait_for(
                lambda: not self._inside, max(0.0, deadline - monotonic())
            ):
                raise _locked()

    def _take(self, deadline: float) -> None:
        if taken(self.lock):
            return
        started = monotonic()
        if not taken(self.lock, max(0.0, deadline - started)):
            raise _locked()
        self.waits += 1
        self.waited_s += monotonic() - started


def _locked() -> Unavailable:
    return Unavailable(
        "a transaction is open on the database, and nothing else can be written",
        reason="database_locked",
        retry_after=1,
    )
