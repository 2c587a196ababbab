"""Runs and commits transactions on the writer connection.

Callers must hold the *writer lock*, which serializes this process's threads (`writer.py`). The
*write lock* is different: it is SQLite's lock on the file.

An operation collects *effects*, such as wake-ups, which are published only after its commit. A
signal handler can raise at almost any point (an *interrupt*), even between the commit and the
publishing. So the `Committer` records how far each *attempt* (one try at running and committing)
got, and `clean_up` then either publishes or rolls back.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final, TypeVar

from mqlite.clock import Clock
from mqlite.engine.catalog import Queue
from mqlite.engine.steps import Changed, Event, Operation, Ready, Steps
from mqlite.errors import MqliteError, Unavailable
from mqlite.stores.deadlines import UNKNOWN, Deadlines
from mqlite.stores.effects import Publisher
from mqlite.stores.sqlite.connection import SLICE_S
from mqlite.stores.sqlite.external_commits import ForeignCommits
from mqlite.stores.sqlite.failures import is_busy, is_full, refuse, unavailable
from mqlite.stores.sqlite.file.disk_reserve import Reserve
from mqlite.stores.sqlite.file.presence import Presence
from mqlite.stores.sqlite.name_cache import FileNames
from mqlite.stores.sqlite.processes.board import JOINED, WAITING_UNTIL
from mqlite.stores.sqlite.processes.membership import Membership
from mqlite.stores.sqlite.runner import SqliteRunner
from mqlite.stores.sqlite.write.gil_contention import ShortSwitchInterval
from mqlite.stores.sqlite.write.lock_wait import LockWait
from mqlite.stores.sqlite.write.optimistic import NeedsLock, StaleNames, UnlockedRunner
from mqlite.stores.sqlite.write.space_guard import GrowthRefused, SpaceGuard

T = TypeVar("T")

PROGRESS_OPERATIONS: Final = 64
"""The number of committed operations after which `Committer.on_progress` is called."""
PROGRESS_BYTES: Final = 64 * 1024
"""A large operation counts as one more operation for each multiple of this size."""

_PUBLISH_ATTEMPTS: Final = 5
_ATTEMPTS_WHEN_FULL: Final = 8
"""How often an operation is attempted on a full disk. One retry is not enough, because other
processes may take the space that was freed for it."""
BUSY: Final[Any] = object()
"""Returned instead of a result when another connection has the write lock."""
NEEDS_LOCK: Final[Any] = object()
"""Returned instead of a result when an operation was tried without a transaction, but needs one."""


class CallerGone(Exception):
    """The caller has stopped waiting for the transaction."""


class WouldWait(Exception):
    """The operation cannot run without blocking. Nothing was written."""


class TransactionLost(Exception):
    """An error ended the whole transaction, not only the operation that caused it."""


class Committer:
    """Runs operations in transactions, and publishes their effects after the commit.

    - `names` is the cache of queues and topics.
    - `foreign` detects the commits of other connections.
    - `membership` reaches the other processes. Its `board` is the memory that they share.
    - `presence` detects a database file that was moved or deleted.
    - `reserve` is disk space that is set aside for consumers. It refuses sends when the disk is
      nearly full. A send is recognized by its `size`, which is 0 for other operations.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        names: FileNames,
        publisher: Publisher,
        foreign: ForeignCommits,
        membership: Membership,
        presence: Presence,
        reserve: Reserve,
        clock: Clock,
        deadlines: Deadlines,
    ) -> None:
        self.contended = False
        """Set when a wait for the write lock exceeds `SLICE_S`, until the lock is next acquired."""
        self.torn = False
        """Whether the transaction might hold half an operation, whose undo was interrupted."""
        self.copied = 0
        """The value of `written` when a checkpoint last copied the whole write-ahead log into the
        file, or -1 to force one. While the two are equal, the next commit restarts the log. Under
        `synchronous=NORMAL`, only such a commit waits for the disk."""
        self.flushing = False
        """Whether a thread is syncing the write-ahead log, which might block a commit."""
        self.check_files_at = inf
        """When (monotonic) an operation must next check for a moved or deleted file. It is
        infinite while operations need not check."""
        # The connection's `total_changes` at its last commit, and how many of its commits have
        # changed rows.
        self._changes_at_last_commit = self._own_commits = 0
        self.on_retry: Callable[[], None] = lambda: None
        self.on_progress: Callable[[], None] = lambda: None
        """Called after about `PROGRESS_OPERATIONS` operations, to check the log's size."""
        self.free_space: Callable[[int], bool] = lambda _: False
        """Frees disk space for an operation of this size. Returns whether to retry it."""
        self.shrink_log: Callable[[], bool] = lambda: False
        """Truncates the write-ahead log. Returns whether that freed any space."""
        self.foreign = foreign
        self.release_write_lock = connection.rollback
        """Rolls back a transaction that an interrupt left open, which would block other processes.
        This is a single C call; the next `clean_up` does the remaining cleanup."""
        self._operations_since_progress = 0
        self._connection = connection

        def earliest(kind: str) -> int:
            """Returns when work of this kind is next due. That is unknown if another connection has
            committed since the cached times were invalidated, as it may have added earlier work."""
            return deadlines.earliest(kind) if foreign.invalidated_at == foreign.seen else UNKNOWN

        runner = self.runner = SqliteRunner(connection.cursor(), clock, names, earliest)
        self._unlocked = UnlockedRunner(connection.cursor(), clock, names, earliest, runner.effects)
        self._space = SpaceGuard(connection, reserve)
        runner.has_space = self._space.has_space
        self._execute = runner.execute
        self._membership = membership
        self._board = membership.board
        self._switch_interval = ShortSwitchInterval()
        self.wait = LockWait(membership.board, connection)
        self._names = names
        self._cache_version_at_start = names.version
        """The name cache's version at the start of the attempt. If it differs at a rollback, the
        cache may hold uncommitted changes, and is cleared."""
        self._publisher = publisher
        self._presence = presence
        self._reserve = reserve
        self._clock = clock
        self._has_savepoint = False
        self._open = False
        """Whether an attempt has begun, with or without a transaction, and is neither rolled back
        nor published."""
        self._committing = False
        """Set just before COMMIT. If the transaction has ended since, it was committed."""
        self._changes_before_autocommit: int | None = None
        """The connection's `total_changes` before a statement that may autocommit."""
        self._publish_failures_in_a_row = 0

    @property
    def written(self) -> int:
        """Grows with each commit of ours that changes rows, and when we detect others' commits."""
        # `foreign.seen` also counts its first check, which is not a commit.
        return self._own_commits + max(self.foreign.seen - 1, 0)

    def run_alone(
        self, operation: Operation[T], deadline: float, wanted: Callable[[], bool] = lambda: True
    ) -> T:
        """Runs the operation in its own transaction. Stops waiting once `wanted` returns False."""
        attempts = 0
        while True:
            size = operation.size
            if self._reserve.needs_checkpoint or (size and self._reserve.is_short(size)):
                self._copy_log()
            if size:
                self._reserve.admit(size)
            try:
                result = self._attempt(operation)
                if result is BUSY:
                    result = self._retry_while_busy(
                        partial(self._attempt, operation), deadline, wanted
                    )
            except BaseException as error:
                self.clean_up()
                if (translated := unavailable(error)) is None:
                    raise
                attempts += 1
                if translated.reason != "disk_full" or not self._handle_full(error, size, attempts):
                    raise translated from error
            else:
                return self.checked(result)

    def _copy_log(self) -> None:
        """Frees space by a checkpoint. The nonzero size makes `free_space` treat this as a send, so
        that the disk reserve is still in place afterwards."""
        self.free_space(1)

    def _handle_full(self, error: BaseException, size: int, attempts: int) -> bool:
        """Frees space after a "disk full" error. Returns whether a retry is worthwhile. `size` is
        the operation's size, and `attempts` is how often it has failed."""
        if attempts == 1:
            self.copied = -1  # the log may hold commits from before this process opened the file
        # Our own `SpaceGuard` refused the commit, before SQLite ran out of space.
        if isinstance(error, GrowthRefused):
            self._copy_log()
            return attempts == 1 or (attempts < _ATTEMPTS_WHEN_FULL and self.shrink_log())
        if attempts < _ATTEMPTS_WHEN_FULL and self.free_space(size):
            return True
        if not size and self._reserve.is_depleted:  # the failed attempt has grown the log
            self.shrink_log()
        return False

    def run_nonblocking(self, operation: Operation[T]) -> T:
        """Like `run_alone`, but raises WouldWait instead of waiting for a lock or the disk."""
        # In each of these cases the commit would wait for the disk: it would restart the
        # write-ahead log, run while the log is being synced, or need a checkpoint first.
        if self.written == self.copied or self.flushing or self._reserve.needs_checkpoint:
            raise WouldWait
        if operation.size:
            if self._reserve.is_short(operation.size):
                raise WouldWait
            self._reserve.admit(operation.size)
        try:
            result = self._attempt(operation)
            if result is BUSY:
                raise WouldWait
        except BaseException as error:
            self.clean_up()
            if unavailable(error) is not None:
                # Recovery can be slow, so leave it to `run_alone` on another thread.
                raise WouldWait from error
            raise
        return self.checked(result)

    def _attempt(self, operation: Operation[T]) -> T:
        """Runs the operation once. Returns its result after the commit, or `BUSY` with nothing
        written.

        An *optimistic* operation, which often writes nothing or only one row, is first tried
        without a transaction, except in two cases. A send on a nearly full disk needs one, so that
        `SpaceGuard` can check it before the commit. A *claim* (which leases messages to a receiver)
        needs one anyway if it is expected to find messages.
        """
        if (
            operation.optimistic
            and not (operation.size and self._reserve.low)
            and not (operation.claims_from and self._take_ready_hint(operation))
        ):
            result = self._run_unlocked(operation)
            if result is not NEEDS_LOCK:
                return result
        if self._try_begin() is BUSY:
            return BUSY  # type: ignore[no-any-return]
        result = self.runner.run(operation)
        self._commit(1 + operation.size // PROGRESS_BYTES)
        self.publish()
        return result

    def expect_messages(self, queue_id: int) -> None:
        """Makes the next claim on this queue take the lock without reading first. Thread-safe."""
        self._names.ready_queues.add(queue_id)

    def _take_ready_hint(self, claim: Operation[Any]) -> bool:
        """Whether the claim's queue is expected to have messages. The hint counts only once."""
        queue = self._names.known(claim.claims_from)
        if isinstance(queue, Queue) and queue.id in self._names.ready_queues:
            self._names.ready_queues.discard(queue.id)
            return True
        return False

    def _run_unlocked(self, operation: Operation[T]) -> T:
        """Runs the operation without a transaction, or returns `BUSY` or `NEEDS_LOCK`. If the
        operation has used outdated entries of the name cache, this clears the cache and runs it
        again."""
        is_send = bool(operation.size)
        # A send's INSERT takes the write lock, so give way to a process that has waited longer.
        # `WAITING_UNTIL` is nonzero if a process has asked for that.
        if is_send and self._board.numbers[WAITING_UNTIL] and self.wait.must_yield():
            return BUSY  # type: ignore[no-any-return]
        while True:
            self._prepare()
            changes_before = self._connection.total_changes
            self._unlocked.may_read = not is_send
            try:
                # `foreign.refresh` validates the name cache, and returns False if it was stale. A
                # send normally skips this call, because its INSERT does the same validation.
                if not is_send or self._names.unverified:
                    self.foreign.refresh()
                self._changes_before_autocommit = changes_before
                try:
                    result = self._unlocked.run(operation)
                except MqliteError:
                    # A send that failed before its INSERT has not validated the cache. If the cache
                    # was stale, that might have caused the error, so retry.
                    if not is_send or self.foreign.refresh():
                        raise
                    raise StaleNames from None
                wrote = self._connection.total_changes != changes_before
                # A send that wrote nothing has not validated the cache either.
                if is_send and not wrote and not self.foreign.refresh():
                    raise StaleNames
            except StaleNames:
                self._names.clear()
                self.rollback()
                continue
            except NeedsLock:
                self.rollback()
                return NEEDS_LOCK  # type: ignore[no-any-return]
            except sqlite3.Error as error:
                self.rollback()
                if is_busy(error):
                    return BUSY  # type: ignore[no-any-return]
                raise
            if wrote:
                self.contended = False
                self._count_commit(1 + operation.size // PROGRESS_BYTES)
            self.publish(announce=wrote)
            return result

    def refresh(self, deadline: float) -> None:
        """Detects other connections' commits without taking the write lock. Raises Unavailable."""
        self.run_alone(_EMPTY_OPERATION, deadline)

    def begin(self, deadline: float) -> None:
        """Opens a write transaction. Raises Unavailable at the deadline."""
        try:
            if self._try_begin() is BUSY:
                self._retry_while_busy(self._try_begin, deadline, lambda: True)
        except BaseException as error:
            self.clean_up()
            if isinstance(error, sqlite3.Error):
                refuse(error)
            raise

    def run_member(self, operation: Operation[T]) -> T:
        """Runs one of the open transaction's operations, and undoes only that one if it fails.

        Several writes need a savepoint for that; a single statement is atomic by itself. Raises
        TransactionLost if the whole transaction must be rolled back.
        """
        if operation.size:
            self._reserve.admit(operation.size)
        runner = self.runner
        effects_before = len(runner.effects)
        cache_version = self._names.version
        self._has_savepoint = False
        self.torn = True
        runner.before_write = self._open_savepoint
        runner.wrote_without_savepoint = False
        try:
            result = runner.run(operation)
        except BaseException as error:
            if not self._connection.in_transaction or runner.wrote_without_savepoint:
                raise TransactionLost from error
            if self._has_savepoint:
                self._execute("ROLLBACK TO member")
                self._execute("RELEASE member")
            del runner.effects[effects_before:]
            if self._names.version != cache_version:
                self._names.clear()
            self.torn = False
            raise
        finally:
            runner.before_write = None
        self.torn = False
        if self._has_savepoint:
            self._execute("RELEASE member")
        return result

    def _open_savepoint(self) -> None:
        self._execute("SAVEPOINT member")
        self._has_savepoint = True

    def commit(self) -> None:
        """Commits and publishes the effects. On failure, rolls back and raises Unavailable."""
        try:
            self._commit()
            self.publish()
        except BaseException as error:
            self.clean_up()
            if isinstance(error, sqlite3.Error):
                if is_full(error):
                    self._handle_full(error, 0, 1)  # for the caller's next attempt
                refuse(error)
            raise

    def clean_up(self) -> None:
        """Publishes a committed transaction, and rolls back any other. Call it after an exception,
        even one in an earlier holder of the writer lock."""
        changes_before = self._changes_before_autocommit
        # If rows have changed outside a transaction, the statement has autocommitted.
        if changes_before is not None and self._connection.total_changes != changes_before:
            self._committing = True
        if self._committing and not self._connection.in_transaction:
            try:
                self.publish()
            except Exception:
                self._publish_failures_in_a_row += 1
                # Eventually drop the effects, or every later operation would fail on them too.
                if self._publish_failures_in_a_row > _PUBLISH_ATTEMPTS:
                    self.runner.effects.clear()
                    self._open = self._committing = False
                    self._changes_before_autocommit = None
                raise
        elif self._open:
            self.rollback()

    def rollback(self) -> None:
        """Rolls back the open transaction, if any, and discards its effects."""
        self._changes_before_autocommit = None
        # Roll back first, because other writers are blocked until then. If that fails, the original
        # error is the more useful one.
        with suppress(sqlite3.Error):
            self._connection.rollback()
            # An interrupt before a fetch leaves a statement active, which a rollback does not end.
            # SQLite would then postpone the commit of later sends that have no transaction.
            # Executing an empty statement resets each cursor.
            self._execute("")
            self._unlocked.execute("")
        if self._switch_interval.saved:
            self._switch_interval.end()
        self.runner.effects.clear()
        if self._names.version != self._cache_version_at_start:
            self._names.clear()
        self._open = self._committing = self.torn = False

    def publish(self, *, announce: bool = True) -> None:
        """Publishes the committed effects. With `announce`, also notifies other processes."""
        if self._switch_interval.saved:
            self._switch_interval.end()
        effects = self.runner.effects
        if effects:
            # Three kinds need no `Membership.announce`. Other processes learn of new messages
            # (`Ready`) through the publisher, and of changed queues (`Changed`) through the name
            # cache. An `Event` is for metrics and listeners, and wakes no process.
            nothing_to_announce = True
            for effect in effects:
                if type(effect) is Ready:
                    self._names.ready_queues.add(effect.queue_id)
                elif type(effect) is Changed:
                    self._names.announce()
                elif type(effect) is not Event:
                    nothing_to_announce = False
            self._publisher.publish(effects)
            if announce and not nothing_to_announce and self._board.numbers[JOINED]:
                self._membership.announce(effects)
            effects.clear()
        self._changes_before_autocommit = None
        self._open = self._committing = False
        self._publish_failures_in_a_row = 0

    def checked(self, result: T) -> T:
        """Returns the result after calling its `recheck` method, if it has one. A result with
        leases needs that, because a lease may have expired during the commit."""
        recheck = getattr(result, "recheck", None)
        return result if recheck is None else recheck(self._clock.now())

    def _prepare(self) -> None:
        """Starts an attempt: cleans up after an interrupted one, and raises if the file is gone."""
        if self._open:
            self.clean_up()
        self._cache_version_at_start = self._names.version
        self._open = True
        if self.check_files_at != inf and monotonic() >= self.check_files_at:
            self.check_files_at = monotonic() + SLICE_S
            self._presence.refresh()
        if self._presence.lost:
            self._presence.check()

    def _try_begin(self) -> Any:
        """Opens a write transaction and refreshes the name cache, or returns `BUSY`."""
        if self._board.numbers[WAITING_UNTIL] and self.wait.must_yield():
            return BUSY
        self._prepare()
        # `JOINED` is set once another process has opened the file.
        has_other_processes = self._board.numbers[JOINED]
        # Shorten the GIL's switch interval, so that this process's busy threads do not prolong the
        # time for which other processes wait for the write lock.
        if has_other_processes and not self._membership.broker:
            self._switch_interval.begin()
        try:
            self._execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError as error:
            if not is_busy(error):
                raise
            self.rollback()
            return BUSY
        self.contended = False
        if has_other_processes or self._names.unverified:  # only mqlite processes change queues
            self.foreign.refresh()
        self._space.begin()
        return None

    def _retry_while_busy(
        self, attempt: Callable[[], T], deadline: float, wanted: Callable[[], bool]
    ) -> T:
        """Retries `attempt` while it returns `BUSY`. Raises Unavailable at the deadline."""
        contended_from = monotonic() + SLICE_S
        if not self.contended:
            self.wait.restart()
        try:
            while True:
                self.wait.pause()
                if not wanted():
                    raise CallerGone
                self.on_retry()
                if (result := attempt()) is not BUSY:
                    return result
                if monotonic() >= contended_from:
                    self.contended = True
                    if monotonic() >= deadline:
                        raise locked()
        finally:
            self.wait.end()

    def _commit(self, operations: int = 1) -> None:
        if self._presence.lost:
            self._presence.check()
        self._space.check()
        self._committing = True
        try:
            self._execute("COMMIT")
        except sqlite3.Error:
            self._committing = False
            raise
        self._count_commit(operations)

    def _count_commit(self, operations: int) -> None:
        """Counts a commit of this many operations, and calls `on_progress` when it is due."""
        changes = self._connection.total_changes
        if changes != self._changes_at_last_commit:
            self._changes_at_last_commit = changes
            self._own_commits += 1
        self._operations_since_progress += operations
        if self._operations_since_progress >= PROGRESS_OPERATIONS:
            self._operations_since_progress = 0
            self.on_progress()


def _no_steps() -> Steps[None]:
    yield from ()


_EMPTY_OPERATION: Final = Operation("refresh", _no_steps, optimistic=True)


def locked() -> Unavailable:
    """Returns the error for a timeout on the write lock, which the application might hold."""
    return Unavailable(
        "another connection holds the database file; if it is yours, with a transaction "
        "still open, use task.using(on=connection) or mq.join(connection), or end the "
        "transaction first. Otherwise look for a process that has a long transaction, or was "
        "suspended in one",
        reason="database_locked",
        retry_after=1,
    )
