"""Runs and commits transactions on the writer connection.

Callers must hold the *writer lock*, which serializes this process's threads (`writer.py`). The
*write lock* is different: it is SQLite's lock on the file.

An operation collects *effects*, such as wake-ups, which are published only after its commit. A
signal handler can raise at almost any point (an *interrupt*), even between the commit and the
publishing. So the `Committer` records how far each *attempt* (one try at running and committing)
got, and `finish_interrupted_attempt` then either publishes or rolls back.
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
from mqlite.engine.steps import (
    CatalogChanged,
    CountMessageEvent,
    MessagesReady,
    Operation,
    OperationSteps,
)
from mqlite.errors import MqliteError, Unavailable
from mqlite.stores.deadlines import UNKNOWN_DEADLINE, MaintenanceDueTimes
from mqlite.stores.effects import EffectPublisher
from mqlite.stores.sqlite.connection import BUSY_TIMEOUT_S
from mqlite.stores.sqlite.external_commits import ExternalCommitWatcher
from mqlite.stores.sqlite.failures import (
    as_unavailable_error,
    is_busy,
    is_disk_full,
    raise_if_database_failure,
)
from mqlite.stores.sqlite.file.disk_reserve import DiskReserve
from mqlite.stores.sqlite.file.presence import FilePresenceMonitor
from mqlite.stores.sqlite.name_cache import SqliteNameCache
from mqlite.stores.sqlite.processes.board import OTHER_PROCESS_JOINED, WRITER_PRIORITY_UNTIL
from mqlite.stores.sqlite.processes.membership import ProcessCoordinator
from mqlite.stores.sqlite.runner import SqliteRunner
from mqlite.stores.sqlite.write.gil_contention import ShortSwitchInterval
from mqlite.stores.sqlite.write.lock_wait import LockWait
from mqlite.stores.sqlite.write.optimistic import NeedsWriteLock, StaleCatalogCache, UnlockedRunner
from mqlite.stores.sqlite.write.space_guard import GrowthRefused, SpaceGuard

T = TypeVar("T")

OPERATIONS_PER_WAL_CHECK: Final = 64
"""The number of committed operations after which `Committer.check_wal_size` is called."""
BYTES_PER_COUNTED_OPERATION: Final = 64 * 1024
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
    - `membership` reaches the other processes. Its `shared_state` is the memory that they share.
    - `presence` detects a database file that was moved or deleted.
    - `reserve` is disk space that is set aside for consumers. It refuses sends when the disk is
      nearly full. A send is recognized by its `size`, which is 0 for other operations.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        names: SqliteNameCache,
        publisher: EffectPublisher,
        foreign: ExternalCommitWatcher,
        membership: ProcessCoordinator,
        presence: FilePresenceMonitor,
        reserve: DiskReserve,
        clock: Clock,
        deadlines: MaintenanceDueTimes,
    ) -> None:
        self.is_write_lock_contended = False
        """Set when a wait for the write lock exceeds `BUSY_TIMEOUT_S`, until the lock is next acquired."""
        self.has_partial_operation = False
        """Whether the transaction might hold half an operation, whose undo was interrupted."""
        self.commit_count_at_checkpoint = 0
        """The value of `commit_count` when a checkpoint last copied the whole write-ahead log into the
        file, or -1 to force one. While the two are equal, the next commit restarts the log. Under
        `synchronous=NORMAL`, only such a commit waits for the disk."""
        self.is_syncing_wal = False
        """Whether a thread is syncing the write-ahead log, which might block a commit."""
        self.next_file_check_at_s = inf
        """When (monotonic) an operation must next check for a moved or deleted file. It is
        infinite while operations need not check."""
        # The connection's `total_changes` at its last commit, and how many of its commits have
        # changed rows.
        self._changes_at_last_commit = self._own_commits = 0
        self.on_retry: Callable[[], None] = lambda: None
        self.check_wal_size: Callable[[], None] = lambda: None
        """Called after about `OPERATIONS_PER_WAL_CHECK` operations, to check the log's size."""
        self.free_disk_space: Callable[[int], bool] = lambda _: False
        """Frees disk space for an operation of this size. Returns whether to retry it."""
        self.truncate_wal: Callable[[], bool] = lambda: False
        """Truncates the write-ahead log. Returns whether that freed any space."""
        self.external_commits = foreign
        self.release_write_lock = connection.rollback
        """Rolls back a transaction that an interrupt left open, which would block other processes.
        This is a single C call; the next `finish_interrupted_attempt` does the remaining cleanup."""
        self._operations_since_progress = 0
        self._connection = connection

        def earliest(kind: str) -> int:
            """Returns when work of this kind is next due. That is unknown if another connection has
            committed since the cached times were invalidated, as it may have added earlier work."""
            return (
                deadlines.earliest(kind)
                if foreign.detection_count_at_invalidation == foreign.detection_count
                else UNKNOWN_DEADLINE
            )

        runner = self.runner = SqliteRunner(connection.cursor(), clock, names, earliest)
        self._unlocked = UnlockedRunner(connection.cursor(), clock, names, earliest, runner.effects)
        self._space = SpaceGuard(connection, reserve)
        runner.has_space = self._space.has_space
        self._execute = runner.execute
        self._membership = membership
        self._board = membership.shared_state
        self._switch_interval = ShortSwitchInterval()
        self.lock_wait = LockWait(membership.shared_state, connection)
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
    def commit_count(self) -> int:
        """Grows with each commit of ours that changes rows, and when we detect others' commits."""
        # `foreign.detection_count` also counts its first check, which is not a commit.
        return self._own_commits + max(self.external_commits.detection_count - 1, 0)

    def run_in_own_transaction(
        self, operation: Operation[T], deadline: float, wanted: Callable[[], bool] = lambda: True
    ) -> T:
        """Runs the operation in its own transaction. Stops waiting once `wanted` returns False."""
        attempts = 0
        while True:
            size = operation.estimated_bytes
            if self._reserve.needs_checkpoint or (
                size and self._reserve.needs_measurement_for(size)
            ):
                self._copy_log()
            if size:
                self._reserve.charge_send(size)
            try:
                result = self._attempt(operation)
                if result is BUSY:
                    result = self._retry_while_busy(
                        partial(self._attempt, operation), deadline, wanted
                    )
            except BaseException as error:
                self.finish_interrupted_attempt()
                if (translated := as_unavailable_error(error)) is None:
                    raise
                attempts += 1
                if translated.reason != "disk_full" or not self._handle_full(error, size, attempts):
                    raise translated from error
            else:
                return self.recheck_leases(result)

    def _copy_log(self) -> None:
        """Frees space by a checkpoint. The nonzero size makes `free_disk_space` treat this as a send, so
        that the disk reserve is still in place afterwards."""
        self.free_disk_space(1)

    def _handle_full(self, error: BaseException, size: int, attempts: int) -> bool:
        """Frees space after a "disk full" error. Returns whether a retry is worthwhile. `size` is
        the operation's size, and `attempts` is how often it has failed."""
        if attempts == 1:
            self.commit_count_at_checkpoint = (
                -1
            )  # the log may hold commits from before this process opened the file
        # Our own `SpaceGuard` refused the commit, before SQLite ran out of space.
        if isinstance(error, GrowthRefused):
            self._copy_log()
            return attempts == 1 or (attempts < _ATTEMPTS_WHEN_FULL and self.truncate_wal())
        if attempts < _ATTEMPTS_WHEN_FULL and self.free_disk_space(size):
            return True
        if not size and self._reserve.is_depleted:  # the failed attempt has grown the log
            self.truncate_wal()
        return False

    def run_nonblocking(self, operation: Operation[T]) -> T:
        """Like `run_in_own_transaction`, but raises WouldWait instead of waiting for a lock or the disk."""
        # In each of these cases the commit would wait for the disk: it would restart the
        # write-ahead log, run while the log is being synced, or need a checkpoint first.
        if (
            self.commit_count == self.commit_count_at_checkpoint
            or self.is_syncing_wal
            or self._reserve.needs_checkpoint
        ):
            raise WouldWait
        if operation.estimated_bytes:
            if self._reserve.needs_measurement_for(operation.estimated_bytes):
                raise WouldWait
            self._reserve.charge_send(operation.estimated_bytes)
        try:
            result = self._attempt(operation)
            if result is BUSY:
                raise WouldWait
        except BaseException as error:
            self.finish_interrupted_attempt()
            if as_unavailable_error(error) is not None:
                # Recovery can be slow, so leave it to `run_in_own_transaction` on another thread.
                raise WouldWait from error
            raise
        return self.recheck_leases(result)

    def _attempt(self, operation: Operation[T]) -> T:
        """Runs the operation once. Returns its result after the commit, or `BUSY` with nothing
        written.

        An *optimistic* operation, which often writes nothing or only one row, is first tried
        without a transaction, except in two cases. A send on a nearly full disk needs one, so that
        `SpaceGuard` can check it before the commit. A *claim* (which leases messages to a receiver)
        needs one anyway if it is expected to find messages.
        """
        if (
            operation.try_without_write_lock
            and not (operation.estimated_bytes and self._reserve.is_disk_low)
            and not (operation.claim_queue_name and self._take_ready_hint(operation))
        ):
            result = self._run_unlocked(operation)
            if result is not NEEDS_LOCK:
                return result
        if self._try_begin() is BUSY:
            return BUSY  # type: ignore[no-any-return]
        result = self.runner.run(operation)
        self._commit(1 + operation.estimated_bytes // BYTES_PER_COUNTED_OPERATION)
        self.publish_effects()
        return result

    def expect_messages(self, queue_id: int) -> None:
        """Makes the next claim on this queue take the lock without reading first. Thread-safe."""
        self._names.ready_queue_ids.add(queue_id)

    def _take_ready_hint(self, claim: Operation[Any]) -> bool:
        """Whether the claim's queue is expected to have messages. The hint counts only once."""
        queue = self._names.get_by_name(claim.claim_queue_name)
        if isinstance(queue, Queue) and queue.id in self._names.ready_queue_ids:
            self._names.ready_queue_ids.discard(queue.id)
            return True
        return False

    def _run_unlocked(self, operation: Operation[T]) -> T:
        """Runs the operation without a transaction, or returns `BUSY` or `NEEDS_LOCK`. If the
        operation has used outdated entries of the name cache, this clears the cache and runs it
        again."""
        is_send = bool(operation.estimated_bytes)
        # A send's INSERT takes the write lock, so give way to a process that has waited longer.
        # `WRITER_PRIORITY_UNTIL` is nonzero if a process has asked for that.
        if (
            is_send
            and self._board.numbers[WRITER_PRIORITY_UNTIL]
            and self.lock_wait.other_writer_has_priority()
        ):
            return BUSY  # type: ignore[no-any-return]
        while True:
            self._prepare()
            changes_before = self._connection.total_changes
            self._unlocked.may_run_any_query = not is_send
            try:
                # `foreign.refresh` validates the name cache, and returns False if it was stale. A
                # send normally skips this call, because its INSERT does the same validation.
                if not is_send or self._names.needs_verification:
                    self.external_commits.validate_name_cache()
                self._changes_before_autocommit = changes_before
                try:
                    result = self._unlocked.run(operation)
                except MqliteError:
                    # A send that failed before its INSERT has not validated the cache. If the cache
                    # was stale, that might have caused the error, so retry.
                    if not is_send or self.external_commits.validate_name_cache():
                        raise
                    raise StaleCatalogCache from None
                wrote = self._connection.total_changes != changes_before
                # A send that wrote nothing has not validated the cache either.
                if is_send and not wrote and not self.external_commits.validate_name_cache():
                    raise StaleCatalogCache
            except StaleCatalogCache:
                self._names.clear()
                self.rollback()
                continue
            except NeedsWriteLock:
                self.rollback()
                return NEEDS_LOCK  # type: ignore[no-any-return]
            except sqlite3.Error as error:
                self.rollback()
                if is_busy(error):
                    return BUSY  # type: ignore[no-any-return]
                raise
            if wrote:
                self.is_write_lock_contended = False
                self._count_commit(1 + operation.estimated_bytes // BYTES_PER_COUNTED_OPERATION)
            self.publish_effects(announce=wrote)
            return result

    def detect_external_commits(self, deadline: float) -> None:
        """Detects other connections' commits without taking the write lock. Raises Unavailable."""
        self.run_in_own_transaction(_EMPTY_OPERATION, deadline)

    def begin(self, deadline: float) -> None:
        """Opens a write transaction. Raises Unavailable at the deadline."""
        try:
            if self._try_begin() is BUSY:
                self._retry_while_busy(self._try_begin, deadline, lambda: True)
        except BaseException as error:
            self.finish_interrupted_attempt()
            if isinstance(error, sqlite3.Error):
                raise_if_database_failure(error)
            raise

    def run_in_open_transaction(self, operation: Operation[T]) -> T:
        """Runs one of the open transaction's operations, and undoes only that one if it fails.

        Several writes need a savepoint for that; a single statement is atomic by itself. Raises
        TransactionLost if the whole transaction must be rolled back.
        """
        if operation.estimated_bytes:
            self._reserve.charge_send(operation.estimated_bytes)
        runner = self.runner
        effects_before = len(runner.effects)
        cache_version = self._names.version
        self._has_savepoint = False
        self.has_partial_operation = True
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
            self.has_partial_operation = False
            raise
        finally:
            runner.before_write = None
        self.has_partial_operation = False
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
            self.publish_effects()
        except BaseException as error:
            self.finish_interrupted_attempt()
            if isinstance(error, sqlite3.Error):
                if is_disk_full(error):
                    self._handle_full(error, 0, 1)  # for the caller's next attempt
                raise_if_database_failure(error)
            raise

    def finish_interrupted_attempt(self) -> None:
        """Publishes a committed transaction, and rolls back any other. Call it after an exception,
        even one in an earlier holder of the writer lock."""
        changes_before = self._changes_before_autocommit
        # If rows have changed outside a transaction, the statement has autocommitted.
        if changes_before is not None and self._connection.total_changes != changes_before:
            self._committing = True
        if self._committing and not self._connection.in_transaction:
            try:
                self.publish_effects()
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
        if self._switch_interval.saved_interval_s:
            self._switch_interval.restore()
        self.runner.effects.clear()
        if self._names.version != self._cache_version_at_start:
            self._names.clear()
        self._open = self._committing = self.has_partial_operation = False

    def publish_effects(self, *, announce: bool = True) -> None:
        """Publishes the committed effects. With `announce`, also notifies other processes."""
        if self._switch_interval.saved_interval_s:
            self._switch_interval.restore()
        effects = self.runner.effects
        if effects:
            # Three kinds need no `ProcessCoordinator.wake_other_processes`. Other processes learn of new messages
            # (`MessagesReady`) through the publisher, and of changed queues (`CatalogChanged`) through the name
            # cache. An `CountMessageEvent` is for metrics and listeners, and wakes no process.
            nothing_to_announce = True
            for effect in effects:
                if type(effect) is MessagesReady:
                    self._names.ready_queue_ids.add(effect.queue_id)
                elif type(effect) is CatalogChanged:
                    self._names.publish_version_hint()
                elif type(effect) is not CountMessageEvent:
                    nothing_to_announce = False
            self._publisher.publish(effects)
            if announce and not nothing_to_announce and self._board.numbers[OTHER_PROCESS_JOINED]:
                self._membership.wake_other_processes(effects)
            effects.clear()
        self._changes_before_autocommit = None
        self._open = self._committing = False
        self._publish_failures_in_a_row = 0

    def recheck_leases(self, result: T) -> T:
        """Returns the result after calling its `check_leases_after_commit` method, if it has one. A result with
        leases needs that, because a lease may have expired during the commit."""
        recheck = getattr(result, "check_leases_after_commit", None)
        return result if recheck is None else recheck(self._clock.now())

    def _prepare(self) -> None:
        """Starts an attempt: cleans up after an interrupted one, and raises if the file is gone."""
        if self._open:
            self.finish_interrupted_attempt()
        self._cache_version_at_start = self._names.version
        self._open = True
        if self.next_file_check_at_s != inf and monotonic() >= self.next_file_check_at_s:
            self.next_file_check_at_s = monotonic() + BUSY_TIMEOUT_S
            self._presence.inspect_files()
        if self._presence.problem:
            self._presence.raise_if_lost()

    def _try_begin(self) -> Any:
        """Opens a write transaction and refreshes the name cache, or returns `BUSY`."""
        if (
            self._board.numbers[WRITER_PRIORITY_UNTIL]
            and self.lock_wait.other_writer_has_priority()
        ):
            return BUSY
        self._prepare()
        # `OTHER_PROCESS_JOINED` is set once another process has opened the file.
        has_other_processes = self._board.numbers[OTHER_PROCESS_JOINED]
        # Shorten the GIL's switch interval, so that this process's busy threads do not prolong the
        # time for which other processes wait for the write lock.
        if has_other_processes and not self._membership.is_broker:
            self._switch_interval.shorten()
        try:
            self._execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError as error:
            if not is_busy(error):
                raise
            self.rollback()
            return BUSY
        self.is_write_lock_contended = False
        if (
            has_other_processes or self._names.needs_verification
        ):  # only mqlite processes change queues
            self.external_commits.validate_name_cache()
        self._space.record_size_before_writes()
        return None

    def _retry_while_busy(
        self, attempt: Callable[[], T], deadline: float, wanted: Callable[[], bool]
    ) -> T:
        """Retries `attempt` while it returns `BUSY`. Raises Unavailable at the deadline."""
        contended_from = monotonic() + BUSY_TIMEOUT_S
        if not self.is_write_lock_contended:
            self.lock_wait.resume_quick_polling()
        try:
            while True:
                self.lock_wait.pause()
                if not wanted():
                    raise CallerGone
                self.on_retry()
                if (result := attempt()) is not BUSY:
                    return result
                if monotonic() >= contended_from:
                    self.is_write_lock_contended = True
                    if monotonic() >= deadline:
                        raise write_lock_timeout_error()
        finally:
            self.lock_wait.end()

    def _commit(self, operations: int = 1) -> None:
        if self._presence.problem:
            self._presence.raise_if_lost()
        self._space.check_growth_before_commit()
        self._committing = True
        try:
            self._execute("COMMIT")
        except sqlite3.Error:
            self._committing = False
            raise
        self._count_commit(operations)

    def _count_commit(self, operations: int) -> None:
        """Counts a commit of this many operations, and calls `check_wal_size` when it is due."""
        changes = self._connection.total_changes
        if changes != self._changes_at_last_commit:
            self._changes_at_last_commit = changes
            self._own_commits += 1
        self._operations_since_progress += operations
        if self._operations_since_progress >= OPERATIONS_PER_WAL_CHECK:
            self._operations_since_progress = 0
            self.check_wal_size()


def _no_steps() -> OperationSteps[None]:
    yield from ()


_EMPTY_OPERATION: Final = Operation("refresh", _no_steps, try_without_write_lock=True)


def write_lock_timeout_error() -> Unavailable:
    """Returns the error for a timeout on the write lock, which the application might hold."""
    return Unavailable(
        "another connection holds the database file; if it is yours, with a transaction "
        "still open, use task.using(on=connection) or mq.join(connection), or end the "
        "transaction first. Otherwise look for a process that has a long transaction, or was "
        "suspended in one",
        reason="database_locked",
        retry_after=1,
    )
