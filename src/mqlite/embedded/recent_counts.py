"""Caches the results of large counts, so that a console page does not wait for a scan of the whole
database."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeVar

from mqlite.clock import Clock
from mqlite.engine.steps import Plan
from mqlite.errors import MqliteError
from mqlite.runtime.threads import daemon

T = TypeVar("T")
Counter = Callable[[], Plan[tuple[T, int]]]
"""Creates a plan (a generator of operations) that returns a count's result and the number of rows
that it read."""

LARGE: Final = 20_000
"""Only a count of more than this many rows is cached."""
_REFRESH_MS: Final = 4_000
_MAX_AGE_MS: Final = 60_000
_REFRESH_PAUSE_FACTOR: Final = 20
"""The pause between refreshes is this many times the duration of the last count, within fixed
bounds."""


class _CachedCount(NamedTuple):
    result: Any
    at: int
    elapsed: int
    took_ms: int


class RecentCounts:
    """Serves large counts from memory. Reading a stale one starts a refresh in a background
    thread."""

    def __init__(self, clock: Clock, drive: Callable[[Plan[Any]], Any]) -> None:
        self._clock = clock
        self._drive = drive
        self._cache: dict[Counter[Any], _CachedCount] = {}
        self._refreshing: dict[Counter[Any], threading.Thread] = {}

    def get(self, count: Counter[T], *, fresh: bool = False) -> Plan[tuple[T, int]]:
        """Returns the result of a count and the time when it was made. Callers must not modify the
        result."""
        cached = None if fresh else self._cache.get(count)
        age = self._clock.elapsed() - cached.elapsed if cached else 0
        if cached is None or age > _MAX_AGE_MS:
            cached = yield from self._count(count)
        elif age >= min(max(_REFRESH_MS, _REFRESH_PAUSE_FACTOR * cached.took_ms), _MAX_AGE_MS // 2):
            thread = self._refreshing.get(count)
            if thread is None or not thread.is_alive():
                thread = daemon(lambda: self._refresh(count), "mqlite-count")
                self._refreshing[count] = thread
                thread.start()
        return cached.result, cached.at

    def clear(self) -> None:
        """Empties the cache, so that an operator sees the effect of a bulk action immediately."""
        self._cache = {}

    def _count(self, count: Counter[T]) -> Plan[_CachedCount]:
        # If `clear` runs during the count, the result goes into the discarded dictionary.
        results = self._cache
        at, began = self._clock.now(), self._clock.elapsed()
        result, rows = yield from count()
        ended = self._clock.elapsed()
        cached = _CachedCount(result, at, ended, ended - began)
        if rows > LARGE:
            results[count] = cached
        else:
            results.pop(count, None)
        return cached

    def _refresh(self, count: Counter[Any]) -> None:
        # Once the cached result is too old, a caller repeats the count and gets the error.
        with suppress(MqliteError):
            self._drive(self._count(count))
