"""Runs read-only operations on their own connection, concurrently with the writer."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Final, TypeVar

from mqlite.clock import Clock
from mqlite.engine.steps import Operation, Row, Statement
from mqlite.errors import Closed, Unavailable
from mqlite.runtime.executors import ExitSafeExecutor
from mqlite.runtime.interrupts import try_acquire
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock
from mqlite.stores.name_cache import NullNameCache
from mqlite.stores.sqlite.failures import raise_if_database_failure
from mqlite.stores.sqlite.file.presence import FilePresenceMonitor
from mqlite.stores.sqlite.loop_stalls import StallDetector
from mqlite.stores.sqlite.runner import SqliteRunner

T = TypeVar("T")

MAX_PENDING: Final = 1_024
"""The most async reads that may be queued or running on one reader."""
_INLINE_WAIT_S: Final = 0.001
MAX_SNAPSHOT_AGE_S: Final = 1.0
"""How long a reader keeps one snapshot. A snapshot prevents a reset of the write-ahead log."""


class _SnapshotRunner(SqliteRunner):
    """Starts a new snapshot between statements when the current one is older than `MAX_SNAPSHOT_AGE_S`."""

    def __init__(self, cursor: sqlite3.Cursor, clock: Clock) -> None:
        super().__init__(cursor, clock, NullNameCache())
        self._snapshot_began_at = 0.0

    def begin(self) -> None:
        self.effects.clear()
        self._snapshot_began_at = monotonic()
        self.execute("BEGIN")

    def _statement(self, step: Statement) -> list[Row]:
        if monotonic() - self._snapshot_began_at >= MAX_SNAPSHOT_AGE_S:
            self._cursor.connection.rollback()
            self.begin()
        return super()._statement(step)


class Reader:
    """Runs one operation at a time on a read-only connection."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        presence: FilePresenceMonitor,
        clock: Clock,
        postponed: Callable[[], int],
    ) -> None:
        """`presence` detects a moved or deleted file. `postponed` returns the time until which
        workers' leases do not expire."""
        self.connection = connection
        self._presence = presence
        self._runner = _SnapshotRunner(connection.cursor(), clock)
        self._runner.get_lease_expiry_floor = postponed
        self.lock = new_lock()
        """Held while the connection is in use."""
        self._finished = False
        self._stalls = StallDetector()
        self._executor = ExitSafeExecutor(1, thread_name_prefix="mqlite-reader")
        self._capacity = threading.BoundedSemaphore(MAX_PENDING)

    def run(self, operation: Operation[T], deadline: float) -> T:
        """Returns the operation's result. Raises its errors, or Unavailable if the connection is
        not free before `deadline` (monotonic)."""
        return self.with_connection(lambda _: self._read(operation), deadline)

    async def run_async(self, operation: Operation[T], deadline: float) -> T:
        """Like `run`, for a task. The operation runs on the reader's own thread."""
        if not self._capacity.acquire(blocking=False):
            raise _overloaded()
        try:
            reading = self._executor.submit(self.run, operation, deadline)
        except RuntimeError:  # the executor is shut down
            self._capacity.release()
            raise Closed from None
        reading.add_done_callback(lambda _: self._capacity.release())
        return await asyncio.wrap_future(reading)

    async def run_inline_if_idle(self, operation: Operation[T], deadline: float) -> T:
        """Like `run_async`, for a read that is cheaper than a thread switch. It runs directly on
        the event loop if the connection is free, unless recent reads have stalled the loop."""
        if not (self.busy or self._stalls.is_stall_likely):
            began = monotonic()
            with suppress(Unavailable):
                result = self.run(operation, began + _INLINE_WAIT_S)
                self._stalls.record_duration(monotonic() - began)
                return result
        return await self.run_async(operation, deadline)

    def with_connection(self, query: Callable[[sqlite3.Connection], T], deadline: float) -> T:
        """Calls `query` with the connection, and returns its result. Raises Unavailable."""
        remaining_s = deadline - monotonic()
        if remaining_s <= 0 or not try_acquire(self.lock, remaining_s):
            raise _overloaded()
        try:
            if self._finished:
                raise Closed
            self._presence.raise_if_lost()
            return query(self.connection)
        except sqlite3.Error as error:
            raise_if_database_failure(error)
            raise
        finally:
            self.lock.release()

    def call_between_reads(self, work: Callable[[], T], timeout_s: float) -> T:
        """Calls `work` between two reads. If a read outlasts `timeout_s`, calls it anyway."""
        held = try_acquire(self.lock, timeout_s)
        try:
            return work()
        finally:
            if held:
                self.lock.release()

    @property
    def busy(self) -> bool:
        """Whether the connection is in use."""
        return self.lock.locked()

    def finish(self) -> None:
        """Waits for the accepted reads, and refuses further ones."""
        self._executor.shutdown()
        with self.lock:
            self._finished = True

    def _read(self, operation: Operation[T]) -> T:
        try:
            self._runner.begin()
            return self._runner.run(operation)
        finally:
            # This is a single C call, so a signal handler's exception cannot skip it. A snapshot
            # that stayed open would prevent a reset of the write-ahead log.
            self.connection.rollback()


def _overloaded() -> Unavailable:
    return Unavailable("too many reads wait for the database", reason="overloaded", retry_after=1)
