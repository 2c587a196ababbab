"""Gives a SQLite store's only writing connection to one thread at a time.

Two locks guard a write. *The mutex*, `Writer.mutex`, keeps out this process's other threads.
SQLite's *write lock* keeps out other connections. This module manages the mutex. Its holder calls
a `Committer`, which takes the write lock and runs the transaction.

If the mutex is free, a caller runs its operation (one unit of database work) on its own thread.
Otherwise the caller wraps the operation in a `Ticket`, and adds the ticket to a queue, the
`Backlog`. A background thread, the *writer thread*, takes a *group* of tickets from the backlog and
commits them in one transaction. It stores each operation's outcome in its ticket.

The mutex must be released even after an *interrupt*: an exception from a signal handler, such as
KeyboardInterrupt. Python may run a signal handler right after `mutex.acquire(False)` returns,
before the `try` that would release the mutex. The code avoids that gap in two ways:

- It writes `(acquired,) = map(mutex.acquire, _NON_BLOCKING)`. That makes the same call, but Python
  runs no signal handler right after unpacking a `map`.
- It acquires the mutex inside the `try`, through a `LockHandle`. The cleanup code then releases the
  mutex only if the handle's `held` is true.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any, Final, TypeVar

from mqlite.engine.steps import Operation
from mqlite.errors import Unavailable
from mqlite.runtime.interrupts import run_uninterrupted, try_acquire
from mqlite.runtime.locks import new_lock
from mqlite.runtime.threads import new_daemon_thread
from mqlite.stores.backlog import Backlog
from mqlite.stores.lock_handles import LockHandle, TransactionLockHandle
from mqlite.stores.sqlite.loop_stalls import StallDetector
from mqlite.stores.sqlite.write.committer import Committer
from mqlite.stores.sqlite.write.group_commit import GroupCommitter
from mqlite.stores.sqlite.write.loop_scheduler import EventLoopScheduler
from mqlite.stores.sqlite.write.outcomes import WouldWait, write_lock_timeout_error
from mqlite.stores.ticket_deadlines import DeadlineWatchersByLoop, timeout_error
from mqlite.stores.tickets import AsyncTicket, ResultSink, SyncTicket, Ticket, deliver_outcomes

T = TypeVar("T")

_NON_BLOCKING: Final = (False,)
"""Makes `map(mutex.acquire, _NON_BLOCKING)` call `mutex.acquire(False)` once."""
_PAUSE_BETWEEN_GROUPS_S: Final = 0.001
"""Lets other processes take SQLite's write lock between two group commits."""
_POLL_PAUSES_S: Final = (0.0001, 0.0003, 0.001, 0.003, 0.006)
"""The pauses between a thread's attempts to take the mutex, before it blocks on it."""
_MAX_ON_LOOP_BYTES: Final = 64 * 1024
"""The largest operation that is allowed to run on an event loop."""


class Writer:
    """Runs operations for threads and tasks, one transaction at a time.

    Deadlines are on the monotonic clock. A wait that reaches its deadline raises Unavailable.
    """

    def __init__(
        self,
        committer: GroupCommitter,
        backlog: Backlog,
        logger: logging.Logger,
        *,
        commits_are_fast: bool,
    ) -> None:
        self._committer = committer
        self._backlog = backlog
        self._logger = logger
        self.mutex = new_lock()
        """The thread that holds this mutex has sole use of the connection."""
        self._next_in_line_lock = new_lock()
        """A thread that has waited long for the mutex holds this lock. Newly arriving threads then
        leave the mutex alone, so that they do not overtake the waiting thread."""
        self.commits_are_fast = commits_are_fast
        """Whether a commit normally does not wait for the disk."""
        self.bypasses_writer_thread = False
        """Whether synchronous callers wait for the mutex themselves instead of queueing tickets.
        This is meant for a process that only sends messages and has fast commits, which then needs
        no writer thread."""
        self._loop_stalls = StallDetector()
        self._deadline_watchers = DeadlineWatchersByLoop(backlog.try_remove, self._timeout_error)
        """Times out the tickets of async callers."""
        self._loop_scheduler = EventLoopScheduler(
            self._deadline_watchers,
            can_run_nonblocking=self._can_run_nonblocking,
            run_nonblocking=self.run_nonblocking,
            send_to_writer_thread=self._add_to_backlog,
        )
        self._start_lock = new_lock()
        self._thread: threading.Thread | None = None

    def _add_to_backlog(self, ticket: Ticket) -> None:
        if self._thread is None:
            run_uninterrupted(self.start)
        self._backlog.add(ticket)

    def start(self) -> None:
        """Starts the writer thread, unless it is already running."""
        with self._start_lock:
            if self._thread is None:
                thread = new_daemon_thread(self._writer_loop, "mqlite-writer")
                thread.start()
                self._thread = thread

    def run(
        self,
        operation: Operation[T],
        deadline: float,
        on_abandoned: Callable[[T], object] | None = None,
    ) -> T:
        """Runs and commits the operation, and returns its result or raises its error.

        The operation may still commit after the caller has stopped waiting, for example because of
        KeyboardInterrupt. Its result is then passed to `on_abandoned`.
        """
        if not (self._backlog.waiting or self._next_in_line_lock.locked()):
            # No other caller is waiting, so run on this thread if the mutex is free.
            (acquired,) = map(self.mutex.acquire, _NON_BLOCKING)  # interrupt-safe `acquire(False)`
            if acquired:
                try:
                    return self._committer.run_in_own_transaction(operation, deadline)
                finally:
                    try:
                        self._committer.release_write_lock()  # rolls back an open transaction
                    finally:
                        self.mutex.release()
        # The mutex is taken, or other callers were first.
        if self.bypasses_writer_thread:
            lock_handle = self.new_lock_handle()
            try:
                self._wait_for_mutex(lock_handle, deadline)
                return self._committer.run_in_own_transaction(operation, deadline)
            finally:
                lock_handle.undo_and_release()  # does nothing unless we got the mutex
        result: T = self._enqueue_and_wait(SyncTicket(operation, deadline, on_abandoned))
        return result

    def _enqueue_and_wait(self, ticket: SyncTicket) -> Any:
        """Adds the ticket to the backlog, and waits for its outcome."""
        return ticket.wait(self._add_to_backlog, self._backlog.try_remove, self._timeout_error)

    async def run_async(
        self,
        operation: Operation[T],
        deadline: float,
        on_abandoned: Callable[[T], object] | None,
    ) -> T:
        """Like `run`, for an asyncio task. The operation runs directly on the event loop if
        `_can_run_nonblocking` allows that, and no other operation arrives in the same iteration of
        the loop. Otherwise it runs on the writer thread."""
        ticket = AsyncTicket(operation, deadline, on_abandoned)
        self._loop_scheduler.schedule(ticket)
        result: T = await self._deadline_watchers.wait(ticket)
        return result

    def run_nonblocking(self, operation: Operation[T]) -> T:
        """Runs the operation on an event loop's thread. Raises WouldWait, with nothing written, if
        that would block the loop."""
        if not self._can_run_nonblocking(operation):
            raise WouldWait
        began = monotonic()
        (acquired,) = map(self.mutex.acquire, _NON_BLOCKING)  # interrupt-safe `acquire(False)`
        if not acquired:
            raise WouldWait
        try:
            result = self._committer.run_nonblocking(operation)
        finally:
            self.mutex.release()
        self._loop_stalls.record_duration(monotonic() - began)
        return result

    def submit(self, operation: Operation[Any], deadline: float, waiter: ResultSink) -> None:
        """Like `run_async`, but is not awaited. The result or error is passed to `waiter`."""
        ticket = AsyncTicket(operation, deadline, result_sink=waiter)
        self._loop_scheduler.schedule(ticket)
        self._deadline_watchers.for_loop(ticket.loop).watch(ticket)

    def _can_run_nonblocking(self, operation: Operation[Any]) -> bool:
        """Whether the operation is small, the mutex is free, commits do not wait for the disk, and
        recent operations have not stalled the event loop."""
        return (
            operation.is_quick  # it touches only a few rows
            and operation.estimated_bytes <= _MAX_ON_LOOP_BYTES
            and not (self._backlog.waiting or self.mutex.locked())
            and self.commits_are_fast
            and not self._loop_stalls.is_stall_likely
        )

    def submit_cleanup(self, operation: Operation[Any], deadline: float) -> None:
        """Queues a cleanup operation, such as undoing a receive, and does not wait for its result.
        The backlog's limits do not apply to the operation. Raises Closed."""
        if self._thread is None:
            run_uninterrupted(self.start)
        self._backlog.add_ignoring_limits(Ticket(operation, deadline))

    def exclusive_connection(self, deadline: float) -> ExclusiveConnection:
        """Returns a context manager that gives the caller sole use of the connection."""
        return ExclusiveConnection(self, self._committer, self.mutex, deadline)

    def new_lock_handle(self) -> TransactionLockHandle:
        """Returns a handle for the mutex, without acquiring it. The handle's `undo_and_release`
        rolls back an open transaction, and then releases the mutex."""
        return TransactionLockHandle(self.mutex, self._committer.release_write_lock)

    def acquire_lock(self, lock_handle: LockHandle, deadline: float) -> None:
        """Waits for the mutex. After an exception, `lock_handle.held` shows whether it is held."""
        if self.bypasses_writer_thread:
            self._wait_for_mutex(lock_handle, deadline)
        elif self._backlog.waiting or not lock_handle.try_acquire():
            # A ticket without an operation asks the writer thread to hand over the mutex.
            self._enqueue_and_wait(SyncTicket(None, deadline, lock_handle=lock_handle))

    def _wait_for_mutex(self, lock_handle: LockHandle, deadline: float) -> None:
        """Acquires the mutex without the writer thread's help.

        The caller polls a few times before it blocks on the mutex. A blocked thread must be woken
        at each release, and that would halve the throughput of busy threads.
        """
        for pause in _POLL_PAUSES_S:
            if not self._next_in_line_lock.locked() and lock_handle.try_acquire():
                return
            time.sleep(pause)
        # Become next in line, so that new callers cannot overtake this one, and then block.
        if not try_acquire(self._next_in_line_lock, max(deadline - monotonic(), 0)):
            raise self._timeout_error()
        try:
            if not lock_handle.acquire_within(max(deadline - monotonic(), 0)):
                raise self._timeout_error()
        finally:
            self._next_in_line_lock.release()

    async def acquire_lock_async(self, lock_handle: LockHandle, deadline: float) -> None:
        """Like `acquire_lock`, for a task. If the task is canceled, the mutex is not held."""
        ticket = AsyncTicket(None, deadline, lock_handle=lock_handle)
        self._add_to_backlog(ticket)
        await self._deadline_watchers.wait(ticket)

    @property
    def is_busy(self) -> bool:
        """Whether the mutex is held."""
        return self.mutex.locked()

    def drain_and_close(self, timeout: float) -> bool:
        """Refuses new tickets, runs the queued tickets, and takes the mutex permanently.

        Returns False if the mutex is still in use after `timeout` seconds. The caller may then call
        this method again.
        """
        self._backlog.close()
        deadline = monotonic() + timeout
        if self._thread is None:
            # Make the backlog refuse cleanup operations too. It does so once `wait_for_tickets` has
            # found it closed and empty. Normally the writer thread makes this call as it exits.
            self._backlog.wait_for_tickets()  # never blocks on a closed backlog
        if self._thread is not None:  # not `else`, because the thread may have started meanwhile
            self._thread.join(timeout)
            if self._thread.is_alive():
                return False
        # Send new callers to the closed backlog, which refuses them.
        self.bypasses_writer_thread = False
        # Wait behind the threads that are already waiting for the mutex.
        lock_handle = LockHandle(self.mutex)
        with suppress(Unavailable):
            self._wait_for_mutex(lock_handle, deadline)
        return lock_handle.held

    def _timeout_error(self) -> Unavailable:
        """Returns the error for a timeout. It blames another connection if the writer has been
        waiting for SQLite's write lock."""
        return (
            write_lock_timeout_error()
            if self._committer.is_write_lock_contended
            else timeout_error()
        )

    def _writer_loop(self) -> None:
        while self._backlog.wait_for_tickets():
            self.mutex.acquire()
            ticket = self._backlog.take_lock_request()
            if ticket is not None:
                # This ticket's caller wants the mutex itself; see `acquire_lock`. Leave the mutex
                # locked and wake the caller, which will release it.
                assert ticket.lock_handle is not None
                ticket.lock_handle.held = True
                deliver_outcomes((ticket,))
                continue
            taken: list[Ticket] = []
            try:
                self._commit_group(taken)
            finally:
                self.mutex.release()
            # Report results after the release, so that a caller's next call finds the mutex free.
            deliver_outcomes(taken)
            # If another connection has committed recently, give it a chance to write.
            if self._backlog.waiting and self._committer.external_commits.saw_recent_commit:
                time.sleep(_PAUSE_BETWEEN_GROUPS_S)

    def _commit_group(self, taken: list[Ticket]) -> None:
        """Commits the next group of tickets, and appends them to `taken`. Afterwards each ticket
        holds its operation's result or error."""
        try:
            self._committer.run_group(self._backlog, taken)
        except BaseException as error:
            self._logger.exception("unexpected error in the writer")
            with suppress(Exception):
                self._committer.finish_interrupted_attempt()
            for ticket in taken:
                ticket.error = error


class ExclusiveConnection:
    """Holds the mutex for a `with` block. Raises Unavailable if the mutex is not acquired
    before `deadline`."""

    def __init__(
        self, writer: Writer, committer: Committer, mutex: threading.Lock, deadline: float
    ) -> None:
        self._writer = writer
        self._committer = committer
        self._mutex = mutex
        self._deadline = deadline

    def __enter__(self) -> None:
        lock_handle = LockHandle(self._mutex)
        try:
            self._writer.acquire_lock(lock_handle, self._deadline)
            # Clean up in case the mutex's previous holder was interrupted in a transaction.
            self._committer.finish_interrupted_attempt()
            # The mutex stays locked, but releasing it is now up to `__exit__`, not the handle.
            lock_handle.held = False
        except BaseException:
            # Release the mutex directly, because a Python helper could be interrupted too.
            if lock_handle.held:
                lock_handle.held = False
                self._mutex.release()
            raise

    @property
    def __exit__(self) -> Callable[..., None]:
        """Returns the mutex's own `__exit__`, which is written in C. A Python method could be
        interrupted before it has released the mutex."""
        return self._mutex.__exit__
