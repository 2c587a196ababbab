"""Keeps the results of large counts, so that a page does not wait for a scan of the whole database."""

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
"""Makes a plan that returns its result, and how many rows it read."""

LARGE: Final = 20_000
"""A count of fewer rows is never reused."""
_REFRESH_MS: Final = 4_000
_MAX_AGE_MS: Final = 60_000
_IDLE_SHARE: Final = 20
"""A refresh starts no sooner than this many times its last duration."""


class _Kept(NamedTuple):
    result: Any
    at: int
    elapsed: int
    took_ms: int


class RecentCounts:
    """Serves a large count from memory, and refreshes it in a thread while somebody keeps asking."""

    def __init__(self, clock: Clock, drive: Callable[[Plan[Any]], Any]) -> None:
        self._clock = clock
        self._drive = drive
        self._kept: dict[Counter[Any], _Kept] = {}
        self._refreshing: dict[Counter[Any], threading.Thread] = {}

    def get(self, count: Counter[T], *, fresh: bool = False) -> Plan[tuple[T, int]]:
        """The result, which callers must not change, and when it was counted."""
        kept = None if fresh else self._kept.get(count)
        age = self._clock.elapsed() - kept.elapsed if kept else 0
        if kept is None or age > _MAX_AGE_MS:
            kept = yield from self._count(count)
        elif age >= min(max(_REFRESH_MS, _IDLE_SHARE * kept.took_ms), _MAX_AGE_MS // 2):
            thread = self._refreshing.get(count)
            if thread is None or not thread.is_alive():
                thread = daemon(lambda: self._refresh(count), "mqlite-count")
                self._refreshing[count] = thread
                thread.start()
        return kept.result, kept.at

    def clear(self) -> None:
        """An operator has changed many messages, and expects to see that."""
        self._kept = {}

    def _count(self, count: Counter[T]) -> Plan[_Kept]:
        results = self._kept  # `clear` meanwhile discards this result too
        at, began = self._clock.now(), self._clock.elapsed()
        result, rows = yield from count()
        ended = self._clock.elapsed()
        kept = _Kept(result, at, ended, ended - began)
        if rows > LARGE:
            results[count] = kept
        else:
            results.pop(count, None)
        return kept

    def _refresh(self, count: Counter[Any]) -> None:
        with suppress(MqliteError):  # once the result is too old, a caller gets the error
            self._drive(self._count(count))
