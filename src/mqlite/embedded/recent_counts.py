"""Caches the results of slow counting queries, so that a page of the web console does not wait for
a scan of the whole database."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Generic, NamedTuple, TypeVar

from mqlite.clock import Clock
from mqlite.engine.activity import failure_groups, finished_counts, task_counts
from mqlite.engine.operations import TransactionPlan
from mqlite.errors import MqliteError
from mqlite.runtime.threads import new_daemon_thread
from mqlite.types.activity import FailureGroup

T = TypeVar("T")
CountQuery = Callable[[], TransactionPlan[tuple[T, int]]]
"""A generator function that yields database operations and returns `(result, rows_scanned)`. The
function itself is the cache key."""

MIN_CACHED_ROWS: Final = 20_000
"""A result is cached only if its query scanned more than this many rows."""
_MAX_FAILURE_COLLECTORS: Final = 100
_MIN_REFRESH_AGE_MS: Final = 4_000
_CHECK_FINISHED_MS: Final = 30_000
_MAX_AGE_MS: Final = 60_000
"""A result that is older than this is not served; the caller waits for a new one."""
_REFRESH_AGE_FACTOR: Final = 20
"""A result is refreshed once its age is this many times the duration of its query, so slow queries
run less often."""


class CountResult(NamedTuple, Generic[T]):
    result: T
    counted_at_ms: int
    """When the query began, in epoch milliseconds."""


class _CacheEntry(NamedTuple):
    count_result: CountResult[Any]
    finished_monotonic_ms: int
    query_duration_ms: int

    @property
    def refresh_age_ms(self) -> int:
        """The age from which reading this entry starts a refresh."""
        age_ms = max(_MIN_REFRESH_AGE_MS, _REFRESH_AGE_FACTOR * self.query_duration_ms)
        return min(age_ms, _MAX_AGE_MS // 2)


class CountCache:
    """Serves large counts from memory. Reading a stale one starts a refresh in a background
    thread."""

    def __init__(self, clock: Clock, run_plan: Callable[[TransactionPlan[Any]], Any]) -> None:
        self._clock = clock
        self._run_plan = run_plan
        """Runs a generator of database operations to its end. The refresh threads use it."""
        self._entries: dict[CountQuery[Any], _CacheEntry] = {}
        self._refresh_threads: dict[object, threading.Thread] = {}
        self._finished_checked_ms = clock.elapsed()
        self._failure_collectors: dict[str, failure_groups.FailureCollector] = {}
        """By queue, in the order of their creation. The empty name stands for all queues."""

    def get(self, query: CountQuery[T], *, fresh: bool = False) -> TransactionPlan[CountResult[T]]:
        """Returns the query's cached result, or runs the query if there is none or `fresh` is set.
        Call it with `yield from`, and do not modify the result."""
        entry = None if fresh else self._entries.get(query)
        age_ms = self._clock.elapsed() - entry.finished_monotonic_ms if entry else 0
        if entry is None or age_ms > _MAX_AGE_MS:
            entry = yield from self._run_and_cache(query)
        elif age_ms >= entry.refresh_age_ms:
            self._run_in_background(query, lambda: self._run_and_cache(query))
        return entry.count_result

    def count_by_task(self, *, fresh: bool = False) -> TransactionPlan[task_counts.TaskCounts]:
        if fresh:
            yield from finished_counts.count_and_store()
        counts, _ = yield from self.get(task_counts.count_by_task, fresh=fresh)
        if self._clock.now() - counts.counted_at >= _CHECK_FINISHED_MS:
            self.refresh_finished_count()
        return counts

    def group_failures(
        self, queue: str = "", *, fresh: bool
    ) -> TransactionPlan[CountResult[list[FailureGroup]]]:
        collectors = self._failure_collectors
        # After a fresh count, no request may get an older count of the same messages.
        outdated = ([queue, ""] if queue else [*collectors]) if fresh else []
        for name in outdated + [*collectors][:-_MAX_FAILURE_COLLECTORS]:
            if old := collectors.pop(name, None):
                self._entries.pop(old.collect, None)
                self._refresh_threads.pop(old.collect, None)
        collector = collectors.setdefault(queue, failure_groups.FailureCollector(queue))
        return self.get(collector.collect, fresh=fresh)

    def refresh_finished_count(self) -> None:
        """Now and then, refreshes the database's stored count of finished jobs if that is due. A
        process that has just started does not, because a command would exit before the scan ends."""
        if self._clock.elapsed() - self._finished_checked_ms >= _CHECK_FINISHED_MS:
            self._finished_checked_ms = self._clock.elapsed()
            self._run_in_background("finished", finished_counts.refresh_if_due)

    def clear(self) -> None:
        """Empties the cache, so that an operator sees the effect of a bulk action immediately."""
        self._entries = {}

    def _run_and_cache(self, query: CountQuery[T]) -> TransactionPlan[_CacheEntry]:
        # Hold on to the current dictionary. If `clear` replaces it during the query, the outdated
        # result is then stored in the old dictionary, where it is never read.
        entries = self._entries
        counted_at_ms = self._clock.now()
        began_ms = self._clock.elapsed()
        result, rows_scanned = yield from query()
        finished_ms = self._clock.elapsed()
        entry = _CacheEntry(
            CountResult(result, counted_at_ms),
            finished_monotonic_ms=finished_ms,
            query_duration_ms=finished_ms - began_ms,
        )
        if rows_scanned > MIN_CACHED_ROWS:
            entries[query] = entry
        else:
            entries.pop(query, None)
        return entry

    def _run_in_background(self, key: object, plan: Callable[[], TransactionPlan[Any]]) -> None:
        def run() -> None:
            # Errors are ignored here. Once the result is too old, a caller runs the query itself
            # and gets the error.
            with suppress(MqliteError):
                self._run_plan(plan())

        thread = self._refresh_threads.get(key)
        if thread is None or not thread.is_alive():
            thread = self._refresh_threads[key] = new_daemon_thread(run, "mqlite-count")
            thread.start()
