"""Runs read-only operations on their own connection, concurrently with the writer.

An operation reads from a snapshot: a read transaction, which sees no later commits. While a
snapshot is open, SQLite cannot reuse its write-ahead log, so the log keeps growing. A long
operation therefore switches to a new snapshot between two statements.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Final, TypeVar

from mqlite.clock import Clock
from mqlite.engine.operations import Operation, Row, Statement
from mqlite.errors import Closed, Unavailable
from mqlite.runtime.executors import ExitSafeExecutor
from mqlite.runtime.interrupts import try_acquire
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock
from mqlite.stores.backlog import BacklogLimits
from mqlite.stores.name_cache import NullNameCache
from mqlite.stores.sqlite.failures import raise_if_database_failure
from mqlite.stores.sqlite.file.presence import FilePresenceMonitor
from mqlite.stores.sqlite.loop_stalls import StallDetector
from mqlite.stores.sqlite.runner import SqliteRunner
from mqlite.stores.tickets import QueueProgress, Ticket

T = TypeVar("T")

MAX_PENDING: Final = 1_024
"""The most async reads that may be queued or running on one reader, if limits are enforced."""
_INLINE_LOCK_TIMEOUT_S: Final = 0.001
MAX_SNAPSHOT_AGE_S: Final = 1.0


class _SnapshotRunner(SqliteRunner):
    """Starts a new snapshot before a statement if the current one is too old."""

    def __init__(self, cursor: sqlite3.Cursor, clock: Clock) -> None:
        super().__init__(cursor, clock, NullNameCache())
        self._snapshot_began_at = 0.0

    def begin(self) -> None:
        self.effects.clear()
        self._snapshot_began_at = monotonic()
        self.execute("BEGIN")

    def _execute_statement(self, statement: Statement) -> list[Row]:
        if monotonic() - self._snapshot_began_at >= MAX_SNAPSHOT_AGE_S:
            self._cursor.connection.rollback()
            self.begin()
        return super()._execute_statement(statement)


class Reader:
    """Runs one operation at a time on a read-only connection."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        file_monitor: FilePresenceMonitor,
        clock: Clock,
        get_expiry_postponed_until: Callable[[], int],
        limits: BacklogLimits,
    ) -> None:
        self.connection = connection
        self._file_monitor = file_monitor
        self.runner = _SnapshotRunner(connection.cursor(), clock)
        self.runner.get_expiry_postponed_until = get_expiry_postponed_until
        self.lock = new_lock()
        """Held while the connection is in use."""
        self._is_closed = False
        self._stall_detector = StallDetector()
        self._executor = ExitSafeExecutor(1, thread_name_prefix="mqlite-reader")
        self._limits = limits
        self._pending: set[Ticket] = set()
        self._progress = QueueProgress()

    def run(self, operation: Operation[T], deadline: float) -> T:
        """Returns the operation's result. Raises its errors, or Unavailable if the connection is
        not free before `deadline` (monotonic)."""
        return self.with_connection(lambda _: self._run_in_snapshot(operation), deadline)

    async def run_async(self, operation: Operation[T], deadline: float) -> T:
        """The async version of `run`. The operation runs on the reader's own thread."""
        if self._limits.are_enforced and len(self._pending) >= MAX_PENDING:
            raise _overloaded_error()
        ticket = Ticket(operation, deadline)
        ticket.follow(self._progress)

        def read(_: sqlite3.Connection) -> T:
            try:
                return self._run_in_snapshot(operation)
            finally:
                self._progress.advanced_at = monotonic()

        try:
            future = self._executor.submit(lambda: self.with_connection(read, ticket.deadline))
        except RuntimeError:  # the executor is shut down
            raise Closed from None
        self._pending.add(ticket)
        future.add_done_callback(lambda _: self._pending.discard(ticket))
        return await asyncio.wrap_future(future)

    async def run_inline_if_idle(self, operation: Operation[T], deadline: float) -> T:
        """Like `run_async`, for a read so quick that handing it to a thread would take longer.

        The read runs directly on the event loop. It uses the thread only if the connection is busy,
        or if recent reads have blocked the loop for too long.
        """
        if not (self.busy or self._stall_detector.is_stall_likely):
            began = monotonic()
            with suppress(Unavailable):  # `run_async` below then tries again
                result = self.run(operation, began + _INLINE_LOCK_TIMEOUT_S)
                self._stall_detector.record_duration(monotonic() - began)
                return result
        return await self.run_async(operation, deadline)

    def with_connection(self, query: Callable[[sqlite3.Connection], T], deadline: float) -> T:
        """Calls `query` with the connection, and returns its result. Raises Unavailable."""
        remaining_s = deadline - monotonic()
        if remaining_s <= 0 or not try_acquire(self.lock, remaining_s):
            raise _overloaded_error()
        try:
            if self._is_closed:
                raise Closed
            self._file_monitor.raise_if_lost()
            return query(self.connection)
        except sqlite3.Error as error:
            raise_if_database_failure(error)
            raise
        finally:
            self.lock.release()

    def call_between_reads(self, work: Callable[[], T], timeout_s: float) -> T:
        """Calls `work` while no read is running. If the current read does not end within
        `timeout_s`, this calls `work` anyway."""
        has_lock = try_acquire(self.lock, timeout_s)
        try:
            return work()
        finally:
            if has_lock:
                self.lock.release()

    @property
    def busy(self) -> bool:
        return self.lock.locked()

    def shutdown(self) -> None:
        """Waits for the queued reads, and refuses further ones. The connection stays open."""
        self._executor.shutdown()
        with self.lock:
            self._is_closed = True

    def _run_in_snapshot(self, operation: Operation[T]) -> T:
        try:
            self.runner.begin()
            return self.runner.run(operation)
        except BaseException:
            # An interrupted query would outlast the rollback, and block checkpoints.
            self.runner.execute("")
            raise
        finally:
            # This is a single C call, so a signal handler's exception cannot skip it and leave
            # the snapshot open.
            self.connection.rollback()


def _overloaded_error() -> Unavailable:
    return Unavailable("too many reads wait for the database", reason="overloaded", retry_after=1)
