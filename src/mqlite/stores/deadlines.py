"""Tracks the earliest time at which each kind of maintenance work can become due."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from mqlite.durations import MAX_MS

UNKNOWN: Final = 0
NEVER: Final = MAX_MS


class Deadlines:
    """The next deadline of each kind of work.

    A maintenance pass reads it from the database, and each committed `Due` effect can then lower
    it. It is `UNKNOWN` while a pass runs, and after a pass has failed. A concurrent commit is not
    missed: either the pass sees its rows, or `note` records it.
    """

    def __init__(self) -> None:
        self.on_sooner: Callable[[], None] = lambda: None
        """Called when a known deadline moves earlier."""
        self._lock = threading.Lock()
        self._known: dict[str, int] = {}
        """The deadline of each kind whose pass has completed."""
        self._noted: dict[str, int] = {}
        """The earliest time reported for each kind since its pass last started."""

    def earliest(self, kind: str) -> int:
        """Returns epoch milliseconds, `UNKNOWN` if a query is needed, or `NEVER` if there is no
        work."""
        return self._known.get(kind, UNKNOWN)

    def note(self, kind: str, at: int) -> None:
        """Records that work of `kind` becomes due at `at`. Call it only after the commit."""
        if at >= self._noted.get(kind, NEVER):
            return  # safe without the lock: a pass that resets `_noted` queries afterwards
        with self._lock:
            if at < self._noted.get(kind, NEVER):
                self._noted[kind] = at
            known = self._known.get(kind)
            sooner = known is not None and at < known
            if sooner:
                self._known[kind] = at
        if sooner:
            self.on_sooner()

    def invalidate(self, now: int) -> None:
        """Makes every pass due now, because there may have been a commit whose effects were
        lost."""
        for kind in self._known.copy():
            self.note(kind, now)

    @contextmanager
    def refreshing(self, kind: str) -> Iterator[None]:
        """Wraps a pass that queries the earliest work of `kind` and reports it through `note`."""
        with self._lock:
            self._known.pop(kind, None)
            self._noted.pop(kind, None)
        yield
        with self._lock:
            self._known[kind] = self._noted.get(kind, NEVER)
