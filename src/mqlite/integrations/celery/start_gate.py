"""Limits how many tasks a killed worker repeats.

Without `acks_late`, Celery acknowledges a task when it starts, so that the task never runs twice. A
background thread commits these *early acknowledgments*. If it falls behind, as during an outage, a
kill would repeat every task that has started since. So while an acknowledgment is overdue, the worker
postpones further tasks.

Postponing blocks nothing, so Celery's event loop still enforces time limits and handles commands.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

from mqlite.runtime.locks import new_lock


class StartGate:
    """Passes the tasks of one channel to the worker's pool. A `request` is Celery's object for a task.

    A postponed task is still unsettled, so it returns to its queue when the channel closes.
    """

    def __init__(self, is_overdue: Callable[[], bool], wake: Callable[[], None]) -> None:
        """`wake` makes the channel call `start_postponed`. If `is_overdue` returns true, it arranges
        for that call after the commit."""
        self._is_overdue = is_overdue
        self._wake = wake
        self._postponed: list[tuple[int, Any]] = []
        """A heap of delivery tags and requests, so that the tasks keep their order."""
        self._lock = new_lock()
        self._pool: Any = None
        self._submit: Callable[[Any], None] = lambda _: None

    def submit(self, request: Any, pool: Any, submit: Callable[[Any], None]) -> None:
        """Calls `submit` with the request, now or later."""
        self._pool, self._submit = pool, submit
        if self._postponed or self._is_overdue():
            self._postpone(request)
        else:
            submit(request)

    def start_postponed(self) -> bool:
        """Submits the oldest postponed task if it may start, and returns whether it did."""
        if not self._postponed or self._is_overdue():
            return False
        with self._lock:
            _, request = heappop(self._postponed)
        self._submit(request)
        return True

    def take_back_if_overdue(self, request: Any) -> None:
        """Called when the pool is about to run the task. Threads and greenlets may have waited for a
        free slot since `submit`, so this checks again. It ends their call with an error that the
        pool ignores."""
        error = _ignored_error(self._pool)
        if error is not None and self._is_overdue():
            self._postpone(request)
            raise error

    def _postpone(self, request: Any) -> None:
        with self._lock:
            heappush(self._postponed, (request.message.delivery_tag, request))
        self._wake()  # The commit may have happened since the check.


def _ignored_error(pool: Any) -> type[BaseException] | None:
    """Returns None for the other pools. The solo pool runs a task as soon as it is submitted, and
    Celery submits to the prefork pool only when a process is free."""
    from celery.concurrency.thread import TaskPool as ThreadPool

    if pool.is_green:
        from greenlet import GreenletExit

        error: type[BaseException] = GreenletExit
        return error
    return InterruptedError if isinstance(pool, ThreadPool) else None
