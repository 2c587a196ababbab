"""Caches the results of large counts, so that a console page does not wait for a scan of the whole
database."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeVar

from mqlite.clock import Clock
from mqlite.engine.steps import TransactionPlan
from mqlite.errors import MqliteError
from mqlite.runtime.threads import new_daemon_thread

T = TypeVar("T")
CountPlan = Callable[[], TransactionPlan[tuple[T, int]]]
"""Creates a plan (a generator of operations) that returns a count's result and the number of rows
that it read."""

MIN_CACHED_ROWS: Final = 20_000
"""Only a count of more than this many rows is cached."""
_MIN_REFRESH_AGE_MS: Final = 4_000
_MAX_AGE_MS: Final = 60_000
"""An older result is not served; the caller waits for a new count."""
_REFRESH_PAUSE_FACTOR: Final = 20
"""A result is refreshed once its age is this many times the duration of its count, so slow counts
run less often."""


class _CachedCount(NamedTuple):
    result: Any
    counted_at_ms: int
    """The wall time when the count began."""
    finished_ms: int
    """When the count ended, on the monotonic clock."""
    took_ms: int


def _refresh_age_ms(cached: _CachedCount) -> int:
    """Returns the age from which reading a cached result starts a refresh."""
    return min(max(_MIN_REFRESH_AGE_MS, _REFRESH_PAUSE_FACTOR * cached.took_ms), _MAX_AGE_MS // 2)


class CountCache:
    """Serves large counts from memory. Reading a stale one starts a refresh in a background
    thread."""

    def __init__(self, clock: Clock, drive: Callable[[TransactionPlan[Any]], Any]) -> None:
        """`drive` runs a plan to its end."""
        self._clock = clock
        self._drive = drive
        self._cache: dict[CountPlan[Any], _CachedCount] = {}
        self._refreshing: dict[CountPlan[Any], threading.Thread] = {}

    def get(self, count: CountPlan[T], *, fresh: bool = False) -> TransactionPlan[tuple[T, int]]:
        """Returns the result of a count and the time when it was made. Callers must not modify the
        result."""
        cached = None if fresh else self._cache.get(count)
        age = self._clock.elapsed() - cached.finished_ms if cached else 0
        if cached is None or age > _MAX_AGE_MS:
            cached = yield from self._run_count(count)
        elif age >= _refresh_age_ms(cached):
            thread = self._refreshing.get(count)
            if thread is None or not thread.is_alive():
                thread = new_daemon_thread(lambda: self._refresh(count), "mqlite-count")
                self._refreshing[count] = thread
                thread.start()
        return cached.result, cached.counted_at_ms

    def clear(self) -> None:
        """Empties the cache, so that an operator sees the effect of a bulk action immediately."""
        self._cache = {}

    def _run_count(self, count: CountPlan[T]) -> TransactionPlan[_CachedCount]:
        # If `clear` runs during the count, the result goes into the discarded dictionary.
        cache = self._cache
        counted_at_ms, began = self._clock.now(), self._clock.elapsed()
        result, rows = yield from count()
        ended = self._clock.elapsed()
        cached = _CachedCount(result, counted_at_ms, ended, ended - began)
        if rows > MIN_CACHED_ROWS:
            cache[count] = cached
        else:
            cache.pop(count, None)
        return cached

    def _refresh(self, count: CountPlan[Any]) -> None:
        # Errors are ignored here. Once the cached result is too old, a caller runs the count itself
        # and gets the error.
        with suppress(MqliteError):
            self._drive(self._run_count(count))
