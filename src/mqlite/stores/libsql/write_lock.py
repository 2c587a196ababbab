"""A shared/exclusive lock for the writers of this process."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic

from mqlite.errors import Unavailable
from mqlite.runtime.interrupts import taken
from mqlite.stores.futures import Turn


class Gate:
    """A caller's transaction keeps this process's other writers out. They wait here, because the server
    ends a transaction that another writer waits for. Whoever holds `lock` keeps others from coming in.
    Raises Unavailable at the deadline (monotonic seconds)."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.waits = 0
        """How often somebody had to wait, and came in."""
        self.waited_s = 0.0
        """For how long, all of them together."""
        self._inside = 0
        self._left = threading.Condition()

    @contextmanager
    def shared(self, deadline: float) -> Iterator[None]:
        """For the block others may be inside, too."""
        self._take(deadline)
        with self._left:
            self._inside += 1
        self.lock.release()
        try:
            yield
        finally:
            with self._left:
                self._inside -= 1
                self._left.notify_all()

    def take(self, turn: Turn, deadline: float) -> None:
        """Be alone until the turn, one with the lock, is given back. Interrupted, it may be held."""
        (turn.held,) = map(self.lock.acquire, (True,), (max(0.0, deadline - monotonic()),))
        if not turn.held:
            raise _locked()
        with self._left:
            if not self._left.wait_for(lambda: not self._inside, max(0.0, deadline - monotonic())):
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
