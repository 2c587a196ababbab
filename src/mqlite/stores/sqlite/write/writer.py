"""Gives the writer connection to one thread at a time.

The thread that holds the *writer lock*, a lock within this process, owns the connection. (The
*write lock* is SQLite's lock on the file.) An operation reaches the connection in one of three
ways:

- A thread runs its own operation if the writer lock is free and no other caller is waiting.
- An event loop does the same if the operation cannot block and is the only one in this iteration of
  the loop.
- Any other caller adds a `Ticket`, which holds its request and later the outcome, to the `Backlog`.
  The writer thread commits these operations in groups. A ticket without an operation asks for the
  connection itself, so the writer thread hands the lock to that ticket's caller.

The writer thread starts on first use. If a process only sends and its commits are fast, its threads
wait for the lock instead (`bypasses_writer_thread`).

A signal handler can raise almost anywhere (an *interrupt*), and the lock must still be released. A
`LockHandle` therefore records whether its owner holds the lock. If an interrupt leaves a
transaction unfinished, the lock's next holder cleans up (`Committer.finish_interrupted_attempt`).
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
from mqlite.errors import MqliteError, Unavailable
from mqlite.runtime.interrupts import run_uninterrupted, try_acquire
from mqlite.runtime.locks import new_lock
from mqlite.runtime.threads import new_daemon_thread
from mqlite.stores.futures import (
    AsyncTicket,
    Backlog,
    DeadlineWatchersByLoop,
    LockHandle,
    ResultSink,
    SyncTicket,
    Ticket,
    TicketDeadlineWatcher,
    TransactionLockHandle,
    deliver_outcomes,
    timeout_error,
)
from mqlite.stores.sqlite.loop_stalls import StallDetector
from mqlite.stores.sqlite.write.committer import Committer, WouldWait, write_lock_timeout_error
from mqlite.stores.sqlite.write.group_commit import GroupCommitter

T = TypeVar("T")

_NON_BLOCKING: Final = (False,)
"""Used in `(acquired,) = map(lock.acquire, _NON_BLOCKING)`, which calls `lock.acquire(False)`.
Python runs signal handlers after an ordinary call returns, but not after this unpacking. So an
interrupt cannot come between taking the lock and storing the result."""
_YIELD_S: Final = 0.001
"""The pause between two group commits, in which other processes can take the write lock."""
_POLL_PAUSES_S: Final = (0.0001, 0.0003, 0.001, 0.003, 0.006)
"""The pauses between a thread's attempts to take the writer lock, before it blocks on it."""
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
        """`commits_are_fast` means that a commit normally does not wait for the disk."""
        self._committer = committer
        self._backlog = backlog
        self._logger = logger
        self.commits_are_fast = commits_are_fast
        self._stalls = StallDetector()
        self.lock = self._writer_lock = new_lock()
        self._tasks = DeadlineWatchersByLoop(backlog.try_remove, self._timeout_error)
        self.bypasses_writer_thread = False
        """Whether threads wait for the lock themselves, without the writer thread or group
        commit."""
        self._priority_lock = new_lock()
        """Held by a thread that has waited long for the writer lock, so that it goes next."""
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
        abandoned: Callable[[T], object] | None = None,
    ) -> T:
        """Runs and commits the operation, and returns its result or raises its error. If the caller
        stops waiting, a committed result is passed to `abandoned`."""
        if not (self._backlog.waiting or self._priority_lock.locked()):
            # The fast path: no other caller is waiting, so try the lock without blocking.
            (acquired,) = map(self._writer_lock.acquire, _NON_BLOCKING)
            if acquired:
                try:
                    return self._committer.run_in_own_transaction(operation, deadline)
                finally:
                    try:
                        self._committer.release_write_lock()  # rolls back after an interrupt
                    finally:
                        self._writer_lock.release()
        if self.bypasses_writer_thread:
            lock_handle = self.new_lock_handle()
            try:
                self._wait_for_lock(lock_handle, deadline)
                return self._committer.run_in_own_transaction(operation, deadline)
            finally:
                lock_handle.undo_and_release()
        result: T = self._wait(SyncTicket(operation, deadline, abandoned))
        return result

    def _wait(self, ticket: SyncTicket) -> Any:
        return ticket.wait(self._add_to_backlog, self._backlog.try_remove, self._timeout_error)

    async def run_async(
        self,
        operation: Operation[T],
        deadline: float,
        abandoned: Callable[[T], object] | None,
    ) -> T:
        """Like `run`, for a task. Runs on the event loop if possible, else on the writer thread."""
        ticket = AsyncTicket(operation, deadline, abandoned)
        self._schedule(ticket)
        result: T = await self._tasks.wait(ticket)
        return result

    def run_nonblocking(self, operation: Operation[T]) -> T:
        """Runs the operation on an event loop's thread. Raises WouldWait, with nothing written, if
        that would block the loop."""
        if not self._can_run_nonblocking(operation):
            raise WouldWait
        began = monotonic()
        (acquired,) = map(self._writer_lock.acquire, _NON_BLOCKING)
        if not acquired:
            raise WouldWait
        try:
            result = self._committer.run_nonblocking(operation)
        finally:
            self._writer_lock.release()
        self._stalls.record_duration(monotonic() - began)
        return result

    def submit(self, operation: Operation[Any], deadline: float, waiter: ResultSink) -> None:
        """Like `run_async`, but reports the outcome to `waiter`, so that no task is needed."""
        ticket = AsyncTicket(operation, deadline, waiter=waiter)
        self._schedule(ticket)
        self._tasks.for_loop(ticket.loop).watch(ticket)

    def _schedule(self, ticket: AsyncTicket) -> None:
        """Sends the ticket to the writer thread. If the ticket could run on the event loop, it is
        instead held until the end of the loop's current iteration, to see whether other tickets
        arrive."""
        assert ticket.operation is not None
        if not self._can_run_nonblocking(ticket.operation):
            self._add_to_backlog(ticket)
            return
        tasks = self._tasks.for_loop(ticket.loop)
        if not tasks.tickets_this_iteration:
            ticket.loop.call_soon(self._end_iteration, tasks)
        tasks.tickets_this_iteration.append(ticket)

    def _end_iteration(self, tasks: TicketDeadlineWatcher) -> None:
        """Handles the tickets of one loop iteration. A single one runs immediately; several go to
        the writer thread, where they share a transaction."""
        tickets, tasks.tickets_this_iteration = tasks.tickets_this_iteration, []
        if len(tickets) == 1 and self._try_on_loop(tickets[0]):
            return
        for ticket in tickets:
            if ticket.is_wanted:
                try:
                    self._add_to_backlog(ticket)
                except MqliteError as error:
                    ticket.error = error
                    ticket.deliver()

    def _try_on_loop(self, ticket: AsyncTicket) -> bool:
        """Runs the ticket on the event loop. Returns False if that would block."""
        assert ticket.operation is not None
        if ticket.is_wanted:
            try:
                ticket.result = self.run_nonblocking(ticket.operation)
            except WouldWait:
                return False
            except BaseException as error:
                ticket.error = error
            ticket.deliver()
        return True

    def _can_run_nonblocking(self, operation: Operation[Any]) -> bool:
        """Whether the operation is small, the lock is free, commits do not wait for the disk, and
        recent operations have not stalled the event loop."""
        return (
            operation.is_quick  # it touches only a few rows
            and operation.estimated_bytes <= _MAX_ON_LOOP_BYTES
            and not (self._backlog.waiting or self._writer_lock.locked())
            and self.commits_are_fast
            and not self._stalls.is_stall_likely
        )

    def run_without_waiting(self, operation: Operation[Any], deadline: float) -> None:
        """Queues an operation that finishes earlier work, such as undoing a claim, without waiting
        for its result. Raises Closed."""
        if self._thread is None:
            run_uninterrupted(self.start)
        self._backlog.add_ignoring_limits(Ticket(operation, deadline))

    def exclusive_connection(self, deadline: float) -> ExclusiveConnection:
        """Returns a context manager that gives the caller sole use of the connection."""
        return ExclusiveConnection(self, self._committer, self._writer_lock, deadline)

    def new_lock_handle(self) -> TransactionLockHandle:
        """Returns a handle on the writer lock for a transaction, without acquiring the lock."""
        return TransactionLockHandle(self._writer_lock, self._committer.release_write_lock)

    def acquire_lock(self, lock_handle: LockHandle, deadline: float) -> None:
        """Waits for the writer lock. After an interrupt, `lock_handle.held` shows whether it
        was acquired."""
        if self.bypasses_writer_thread:
            self._wait_for_lock(lock_handle, deadline)
        elif self._backlog.waiting or not lock_handle.try_acquire():
            self._wait(SyncTicket(None, deadline, lock_handle=lock_handle))

    def _wait_for_lock(self, lock_handle: LockHandle, deadline: float) -> None:
        """Acquires the writer lock without the writer thread. It polls before it blocks,
        because waking a waiter after every operation would halve the throughput of busy threads."""
        for pause in _POLL_PAUSES_S:
            if not self._priority_lock.locked() and lock_handle.try_acquire():
                return
            time.sleep(pause)
        if not try_acquire(self._priority_lock, max(deadline - monotonic(), 0)):
            raise self._timeout_error()
        try:
            if not lock_handle.acquire_within(max(deadline - monotonic(), 0)):
                raise self._timeout_error()
        finally:
            self._priority_lock.release()

    async def acquire_lock_async(self, lock_handle: LockHandle, deadline: float) -> None:
        """Like `acquire_lock`, for a task. If the task is canceled, the lock is not held."""
        ticket = AsyncTicket(None, deadline, lock_handle=lock_handle)
        self._add_to_backlog(ticket)
        await self._tasks.wait(ticket)

    @property
    def is_busy(self) -> bool:
        """Whether the writer lock is held."""
        return self._writer_lock.locked()

    def drain_and_close(self, timeout: float) -> bool:
        """Refuses new tickets, runs the queued ones, and takes the writer lock permanently.

        Returns False if the lock is still in use after `timeout` seconds. It can then be called
        again.
        """
        self._backlog.close()
        deadline = monotonic() + timeout
        if self._thread is None:
            # No writer thread will call `wait`, so call it here. On a closed and empty backlog it
            # returns at once, and marks the backlog as drained. The thread may be starting right
            # now, which is why the next statement checks again.
            self._backlog.wait_for_tickets()
        if self._thread is not None:
            self._thread.join(timeout)
            if self._thread.is_alive():
                return False
        self.bypasses_writer_thread = False
        # Wait behind the threads that are already waiting for the lock.
        lock_handle = LockHandle(self._writer_lock)
        with suppress(Unavailable):
            self._wait_for_lock(lock_handle, deadline)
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
            self._writer_lock.acquire()
            # If the next caller wants the connection for itself, pass the lock on to it.
            ticket = self._backlog.take_lock_request()
            if ticket is not None:
                assert ticket.lock_handle is not None
                ticket.lock_handle.held = True
                deliver_outcomes((ticket,))
                continue
            done: list[Ticket] = []
            try:
                self._commit_group(done)
            finally:
                self._writer_lock.release()
            # Report results after the release, so that a caller's next operation finds the lock
            # free.
            deliver_outcomes(done)
            # If another connection has committed recently, give it a chance to write.
            if self._backlog.waiting and self._committer.external_commits.saw_recent_commit:
                time.sleep(_YIELD_S)

    def _commit_group(self, done: list[Ticket]) -> None:
        try:
            self._committer.run_group(self._backlog, done)
        except BaseException as error:
            self._logger.exception("unexpected error in the writer")
            with suppress(Exception):
                self._committer.finish_interrupted_attempt()
            for ticket in done:
                ticket.error = error


class ExclusiveConnection:
    """Holds the writer lock for a `with` block. Raises Unavailable if the lock is not acquired
    before `deadline`."""

    def __init__(
        self, writer: Writer, committer: Committer, lock: threading.Lock, deadline: float
    ) -> None:
        self._writer = writer
        self._committer = committer
        self._lock = lock
        self._deadline = deadline

    def __enter__(self) -> None:
        lock_handle = LockHandle(self._lock)
        try:
            self._writer.acquire_lock(lock_handle, self._deadline)
            self._committer.finish_interrupted_attempt()
            # From here on the `with` block owns the lock, and `__exit__` releases it.
            lock_handle.held = False
        except BaseException:
            if lock_handle.held:  # inline, because a method call could be interrupted again
                lock_handle.held = False
                self._lock.release()
            raise

    @property
    def __exit__(self) -> Callable[..., None]:
        """Returns the lock's own `__exit__`, which is written in C. A Python method could be
        interrupted before it has released the lock."""
        return self._lock.__exit__
