"""Lets a handle or a broker end its long polls early, without closing the database."""

from __future__ import annotations

import threading
from collections.abc import Generator
from contextlib import contextmanager

from mqlite.runtime.lazy_imports import asyncio


class LongPollStopper:
    """Tracks the long polls in progress, so that `stop_all` can wake them.

    Each poll registers the event that it sleeps on, and checks `is_stopped` when it wakes.
    """

    def __init__(self) -> None:
        self.is_stopped = False
        self._events: set[threading.Event | asyncio.Event] = set()

    def stop_all(self) -> None:
        """Ends all current and future long polls. If asyncio events are registered, call this on
        their loop's thread."""
        self.is_stopped = True
        for event in self._events.copy():
            event.set()

    def add(self, event: threading.Event | asyncio.Event) -> None:
        """Registers a poll's event. Check `is_stopped` afterwards: `stop_all` may have run."""
        self._events.add(event)

    def discard(self, event: threading.Event | asyncio.Event) -> None:
        """Unregisters a poll's event."""
        self._events.discard(event)

    @contextmanager
    def waiting(self, event: threading.Event | asyncio.Event) -> Generator[None]:
        """Registers a poll's event for the duration of a `with` block."""
        self.add(event)
        try:
            yield
        finally:
            self.discard(event)
