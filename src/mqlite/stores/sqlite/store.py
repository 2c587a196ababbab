"""The store on a SQLite file or in memory. It connects these parts:

- `Writer` and `GroupCommitter` run writes on one connection, and each of two readers runs
  reads on a connection of its own.
- `ProcessCoordinator` and `ProcessWatcher` coordinate with other processes that have the file open.
- `Checkpointer` and `FileUpkeep` keep the write-ahead log small.
- `DiskReserve` holds disk space for consumers, and `FilePresenceMonitor` detects a moved or deleted file.

Background threads start with `start`, or with the first async call. Until then, the application's
threads do the periodic work before their own operations.

The inherited `admit` raises if the store is closed, belongs to another process, or is called from
inside its own transaction.
"""

from __future__ import annotations

import logging
import os
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from time import monotonic, perf_counter
from typing import Any, Final, TypeVar

from mqlite.clock import Clock, SystemClock
from mqlite.engine.steps import MaintenancePass, Operation
from mqlite.errors import Canceled, Closed, InTransaction, InvalidArgument, Unavailable
from mqlite.observation.schema import Pool
from mqlite.observation.storage import MeasuredBlock, MeasuredWaiter
from mqlite.runtime import forks
from mqlite.runtime.interrupts import InterruptibleEvent, run_uninterrupted
from mqlite.runtime.lazy_imports import import_lazy_modules
from mqlite.stores.futures import MAX_PENDING, MAX_PENDING_BYTES, Backlog, ResultSink
from mqlite.stores.maintenance import Maintenance
from mqlite.stores.plan_driver import StopRequest, run_plan
from mqlite.stores.sqlite import connection as connections
from mqlite.stores.sqlite.admin import health, integrity_check
from mqlite.stores.sqlite.caller_connections import verify_and_record_database_path
from mqlite.stores.sqlite.companion_files import companion_path, copy_permissions
from mqlite.stores.sqlite.external_commits import ExternalCommitWatcher
from mqlite.stores.sqlite.failures import raise_if_database_failure
from mqlite.stores.sqlite.file import migration_ledger
from mqlite.stores.sqlite.file.disk_reserve import DiskReserve
from mqlite.stores.sqlite.file.preflight import check_file, check_sqlite_library
from mqlite.stores.sqlite.file.presence import FilePresenceMonitor
from mqlite.stores.sqlite.fork_safety import ForkGuard, check_usable, delay_forks
from mqlite.stores.sqlite.inode import duplicate_sqlite_locks
from mqlite.stores.sqlite.location import SqliteLocation, parse_location
from mqlite.stores.sqlite.maintenance.checkpoints import Checkpointer
from mqlite.stores.sqlite.maintenance.periodic import FileUpkeep
from mqlite.stores.sqlite.name_cache import SqliteNameCache
from mqlite.stores.sqlite.process_watcher import ProcessWatcher
from mqlite.stores.sqlite.processes.membership import ProcessCoordinator
from mqlite.stores.sqlite.reader import Reader
from mqlite.stores.sqlite.transactions import joined
from mqlite.stores.sqlite.transactions.explicit import SqliteTransaction, SqliteTransactionFactory
from mqlite.stores.sqlite.write.committer import WouldWait
from mqlite.stores.sqlite.write.group_commit import GroupCommitter
from mqlite.stores.sqlite.write.writer import Writer
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S, HealthProbe, Store, parse_synchronous
from mqlite.stores.transactions.lifecycle import HeldAsyncTransaction

T = TypeVar("T")

_CATCH_UP_S: Final = 0.05
"""How often a process without background threads checks for other processes' work. Such a check
also waits at most this long for a lock."""
_CHECKPOINT_PASS: Final = "checkpoint"
_CHECKPOINT_EVERY_MS: Final = 1_000
_TRANSACTIONS_EVERY_MS: Final = 1_000
_RECLAIM_EVERY_MS: Final = 60_000
_RESERVE_PASS: Final = "reserve"
_RESERVE_EVERY_MS: Final = 1_000


class SqliteStore(Store):
    """The store on a SQLite file, which other processes may also write to, or in memory."""

    location: SqliteLocation
    name_cache: SqliteNameCache

    def __init__(
        self,
        database: str | os.PathLike[str],
        *,
        clock: Clock | None = None,
        synchronous: str = "NORMAL",
        logger: logging.Logger | None = None,
        share: bool = False,
        max_pending: int = MAX_PENDING,
        max_pending_bytes: int = MAX_PENDING_BYTES,
    ) -> None:
        """Opens a path, `file:` URI or `:memory:`, and brings its schema up to date.

        With a `clock`, maintenance runs only in `maintain`. Without `share`, no other process can
        open the file. `max_pending` and `max_pending_bytes` limit the operations that wait for the
        writer. Raises InvalidArgument, DatabaseLocked, SchemaMismatch, and Unavailable.
        """
        super().__init__(parse_location(database), clock, SystemClock(), logger)
        synchronous = parse_synchronous(synchronous)
        check_sqlite_library()
        self._membership = ProcessCoordinator(self.location.path, self.clock, self.meters)
        self.name_cache = SqliteNameCache(self._membership.shared_state)
        self._shared = share
        self._started = False
        self._catch_up_at = 0.0
        """When (monotonic) `_run_due_work` next polls for other processes' commits."""
        with delay_forks(), ExitStack() as undo:
            self._open(undo, synchronous, share, Backlog(max_pending, max_pending_bytes))
            self._resources = undo.pop_all()

    def _open(self, undo: ExitStack, synchronous: str, share: bool, backlog: Backlog) -> None:
        """Locks, opens and migrates the database, and creates the store's parts. `undo` receives
        their cleanup. A database in memory has no path, and so no file locks, readers or
        checkpoints."""
        path, membership = self.location.path, self._membership
        check_usable(path)
        access = None if path is None else membership.lock_database(undo, share=share)
        alone = access is None or access.is_only_process  # no other process has the database open
        self.reserve = DiskReserve(path, alone=alone)
        check_file(self.location, in_use=not alone)
        connection = self._connection = connections.open_writer(self.location, synchronous)
        undo.callback(connection.close)
        self.applied_migrations = migration_ledger.upgrade_on_open(
            connection, self.location, self.clock, alone, self._logger
        )
        connections.disable_busy_handler(connection)
        shm_lock = None if path is None else duplicate_sqlite_locks(path, undo)
        self.presence = FilePresenceMonitor(
            path, None if access is None else access.inode_lock, shm_lock
        )
        self._pragmas = connections.read_reported_pragmas(connection)
        self._open_writer(
            undo, backlog, commits_are_fast=path is None or synchronous in ("OFF", "NORMAL")
        )
        # `_reader` runs most reads. `_lookup_reader` runs only the short ones of `run_small_read_async`, so
        # that they do not wait behind a long scan.
        self._reader: Reader | None = None
        self._lookup_reader: Reader | None = None
        self._checkpointer: Checkpointer | None = None
        if path is not None:
            self._open_file(undo, path)
        exclusive = self._writer.exclusive_connection
        self._upkeep = FileUpkeep(
            self.location,
            self.presence,
            membership,
            self._checkpointer,
            self.reserve,
            exclusive,
            self.waiters.wake_all_channels,
            self._logger,
        )
        self._watch = ProcessWatcher(
            membership,
            self._committer,
            exclusive,
            self._upkeep.check_and_restore_files,
            self.waiters,
            self.deadlines,
            self.clock,
            self._logger,
        )
        self._maintenance = self._create_maintenance(())
        if access is not None:
            if alone:
                # Every lease belongs to a process that has ended, so end them all ("" matches all).
                self._watch.end_leases_of("", monotonic() + DEFAULT_LOCK_TIMEOUT_S)
                self._watch.poll()
            if self.reserve.had_leftover_file:
                self.reserve.restore()
            access.registry.admit_others()

    def _open_writer(self, undo: ExitStack, backlog: Backlog, *, commits_are_fast: bool) -> None:
        if self.location.path is not None:
            self._publisher.count_in_shared_memory = self._membership.counters.count_event
            self.waiters.notify_other_processes = self._membership.bell.wake_channel
        self._foreign = ExternalCommitWatcher(self._connection, self.name_cache, self._logger)
        self._committer = GroupCommitter(
            self._connection,
            self.name_cache,
            self._publisher,
            self._foreign,
            self._membership,
            self.presence,
            self.reserve,
            self.clock,
            self.deadlines,
        )
        self._committer.runner.get_lease_expiry_floor = self._membership.postpone_expiry
        self._committer.on_retry = self._meter.record_retry
        self._backlog = backlog
        self._writer = Writer(
            self._committer, backlog, self._logger, commits_are_fast=commits_are_fast
        )
        undo.callback(backlog.close)  # this also ends the writer thread
        self._transactions = SqliteTransactionFactory(
            self, self._committer, self._connection, self._writer, self._meter, self._logger
        )

    def _open_file(self, undo: ExitStack, path: Path) -> None:
        """Sets up what only a database in a file needs: this process's registration, checkpoints,
        the readers, and the protection against forks."""
        # SQLite gives these files the database's group only when it runs as root, so do it here.
        for suffix in ("-wal", "-shm"):
            copy_permissions(path, companion_path(path, suffix))
        self._membership.register_process()
        # SQL's CHECK constraints are slow, and the engine validates the same columns itself.
        connections.set_ignore_check_constraints(self._connection, True)
        checkpoint_connection = connections.open_extra_writer(self.location)
        undo.callback(checkpoint_connection.close)
        checkpointer = self._checkpointer = Checkpointer(
            path,
            self._connection,
            checkpoint_connection,
            self._committer,
            self.presence,
            self.reserve,
            self._membership.shared_state,
            self._writer.exclusive_connection,
        )
        self._committer.free_disk_space = checkpointer.free_disk_space
        self._committer.truncate_wal = checkpointer.truncate_log_to_free_space
        undo.callback(
            lambda: (
                checkpointer.on_last_close()
                if self._membership.begin_close_and_check_last()
                else None
            )
        )
        self._reader, self._lookup_reader = self._open_reader(undo), self._open_reader(undo)
        readers = checkpointer.readers = self._reader, self._lookup_reader
        guard = ForkGuard(
            path,
            (self._connection, checkpoint_connection, *(reader.connection for reader in readers)),
            (*(reader.lock for reader in readers), self._writer.lock),
            lambda: self._committer.lock_wait.sleeping,
        )
        undo.callback(guard.unregister)

    def _open_reader(self, undo: ExitStack) -> Reader:
        connection = connections.open_reader(self.location)
        undo.callback(connection.close)
        return Reader(connection, self.presence, self.clock, self._membership.postpone_expiry)

    def run(
        self,
        operation: Operation[T],
        timeout: float = DEFAULT_LOCK_TIMEOUT_S,
        on_abandoned: Callable[[T], object] | None = None,
    ) -> T:
        self.check_usable()
        now = monotonic()
        if now >= self._upkeep.due_at:
            self._upkeep.run()
        deadline = now + timeout
        if operation.read_only:
            with MeasuredBlock(self._meter, operation):
                return (self._reader or self._writer).run(operation, deadline)
        # Writes are timed by hand, because the `MeasuredBlock` context manager would add 5% to a send.
        started = perf_counter()
        try:
            result = self._writer.run(operation, deadline, on_abandoned)
        except BaseException as error:
            self._meter.record_failure("write", operation.name, started, error)
            raise
        self._meter.record_success("write", started)
        return result

    async def run_async(
        self,
        operation: Operation[T],
        timeout: float = DEFAULT_LOCK_TIMEOUT_S,  # noqa: ASYNC109 - it limits only the wait to start
        on_abandoned: Callable[[T], object] | None = None,
    ) -> T:
        self.check_usable()
        if not self._started:
            self._start_threads()
        deadline = monotonic() + timeout
        with MeasuredBlock(self._meter, operation):
            if operation.read_only and self._reader is not None:
                return await self._reader.run_async(operation, deadline)
            return await self._writer.run_async(operation, deadline, on_abandoned)

    def submit(
        self, operation: Operation[Any], waiter: ResultSink, *, is_only_request: bool = False
    ) -> None:
        self.check_usable()
        if not self._started:
            self._start_threads()
        # Here `alone` means that no other request is expected in this iteration of the event loop.
        # There is then nothing to share a commit with, so try to run the operation at once.
        if not (is_only_request and self._try_on_loop(operation, waiter)):
            measured = MeasuredWaiter(self._meter, operation, waiter)
            self._writer.submit(operation, monotonic() + DEFAULT_LOCK_TIMEOUT_S, measured)

    def _try_on_loop(self, operation: Operation[Any], waiter: ResultSink) -> bool:
        """Runs the operation on the event loop's thread, and gives `waiter` the outcome. Returns
        False, with nothing written, if that would block the loop."""
        started = perf_counter()
        try:
            result = self._writer.run_nonblocking(operation)
        except WouldWait:
            return False
        except BaseException as error:
            self._meter.record_failure("write", operation.name, started, error)
            waiter.set_exception(error)
        else:
            self._meter.record_success("write", started)
            waiter.set_result(result)
        return True

    async def run_small_read_async(self, operation: Operation[T]) -> T:
        self.check_usable()
        deadline = monotonic() + DEFAULT_LOCK_TIMEOUT_S
        with MeasuredBlock(self._meter, operation):
            if self._lookup_reader is not None:
                return await self._lookup_reader.run_inline_if_idle(operation, deadline)
            return await self._writer.run_async(operation, deadline, None)

    def submit_cleanup(
        self, operation: Operation[Any], timeout: float = DEFAULT_LOCK_TIMEOUT_S
    ) -> None:
        with suppress(Closed):
            self._writer.run_without_waiting(operation, monotonic() + timeout)

    def begin(self, timeout: float = DEFAULT_LOCK_TIMEOUT_S) -> SqliteTransaction:
        self.check_usable()
        if monotonic() >= self._upkeep.due_at:
            self._upkeep.run()
        return self._transactions.begin(monotonic() + timeout)

    async def begin_async(self, timeout: float = DEFAULT_LOCK_TIMEOUT_S) -> HeldAsyncTransaction:  # noqa: ASYNC109
        self.check_usable()
        if not self._started:
            self._start_threads()
        return await self._transactions.begin_async(monotonic() + timeout)

    def install_maintenance_passes(self, passes: Sequence[MaintenancePass]) -> None:
        self._maintenance = self._create_maintenance(passes)
        if self._auto_maintenance:
            # There is no custom clock, so maintenance is automatic. Until the background threads
            # start, the application's threads run it.
            self._maintenance.mark_enabled_in_metrics()
            self._upkeep.set_run_by_callers(True)
            self._writer.bypasses_writer_thread = self._writer.commits_are_fast
            self._committer.check_wal_size = self._check_log

    def start(self, *, prefer_for_maintenance: bool = False) -> None:
        self._membership.is_broker |= prefer_for_maintenance
        if not self._started:
            self.check_usable()
            import_lazy_modules()
            run_uninterrupted(self._start)

    def _start(self) -> None:
        if self._auto_maintenance:
            self._run_due_work()
        # A pre-forking server's master process must run no background threads. There, a thread that
        # waits for messages polls through `run_overdue_maintenance` instead.
        if forks.is_prefork_master():
            self._committer.runner.lease_holder_id = self._membership.register_lease_holder()
            self.waiters.poll_other_processes = self.run_overdue_maintenance
        else:
            with suppress(RuntimeError):  # an exit hook cannot start threads since Python 3.12
                self._start_threads()

    def _start_threads(self) -> None:
        """Registers this process as a lease holder, and starts the threads that the store needs.
        They take over the periodic work from the application's threads."""
        with self._starting:
            if self._started or self.closing:
                return
            self._committer.runner.lease_holder_id = self._membership.register_lease_holder()
            if self._auto_maintenance:
                self._writer.start()
                self._writer.bypasses_writer_thread = False
                self._upkeep.set_run_by_callers(False)
                self._maintenance.other_process_has_priority = self._membership.defers_to_broker
                if self.reserve.refuses_sends:
                    self._maintenance.request_pass(_RESERVE_PASS)
                self._maintenance.start()
            if self._checkpointer is not None and (self._auto_maintenance or self._shared):
                self._watch.start()
            self._started, self.waiters.poll_other_processes = True, None

    def run_overdue_maintenance(self) -> None:
        if self._auto_maintenance and not self._started and not self._membership.is_maintained():
            self.check_usable()
            self._run_due_work()

    def _run_due_work(self) -> None:
        """Polls for other processes' commits and runs due maintenance, on the caller's thread."""
        if monotonic() >= self._catch_up_at:
            self._catch_up_at = monotonic() + _CATCH_UP_S
            # The poll can time out on a lock that the application's request does not need.
            with suppress(Unavailable):
                self._watch.poll(_CATCH_UP_S)
        self._maintenance.run_due(self._run_for_caller)

    def _run_for_caller(self, operation: Operation[T]) -> T:
        """Runs a maintenance operation on an application's thread. If the database is busy, it
        cancels the maintenance pass instead of delaying the application."""
        operation.try_without_write_lock = True
        try:
            return self._writer.run(operation, monotonic() + _CATCH_UP_S)
        except Unavailable as error:
            if error.reason in ("database_locked", "overloaded"):
                raise Canceled("the database is busy") from None
            raise

    def maintain(self) -> None:
        self.refresh()
        super().maintain()

    def refresh(self) -> None:
        """Checks immediately for other connections' commits. Raises Unavailable."""
        self.check_usable()
        self._watch.poll()

    def join_transaction(
        self, connection: Any
    ) -> joined.SqliteJoinedTransaction | joined.AsyncSqliteJoinedTransaction:
        path = self.location.path
        if path is None:
            raise InvalidArgument("a queue in memory cannot be joined; use mq.transaction()")
        self._admit_joined()
        return joined.join(
            connection,
            self.clock,
            partial(verify_and_record_database_path, path=path),
            check_store_usable=self._admit_joined,
        )

    def _admit_joined(self) -> None:
        """Raises if the store accepts no work, or its file is gone. This runs before each operation
        on an application's own connection."""
        self.check_usable()
        if monotonic() >= self._upkeep.due_at:
            self.presence.inspect_files()
        self.check_database_in_place()

    @property
    def can_postpone_expiry(self) -> bool:
        return self._membership.shared_state.attached

    def postpone_expiry(self, until: int) -> int:
        return self._membership.postpone_expiry(until)

    def check_database_in_place(self) -> None:
        try:
            self.presence.raise_if_lost()
        except sqlite3.Error as error:
            raise_if_database_failure(error)

    def vacuum(self, *, full: bool = False) -> None:
        """Returns free pages to the disk. `full` rewrites the file, and blocks all writers."""
        self.check_usable()
        if self._checkpointer is None:
            return
        if full:
            self._checkpointer.vacuum()
            self._pragmas = connections.read_reported_pragmas(self._connection)
        else:
            run_plan(
                self._checkpointer.reclaim_free_pages(),
                self._run_unchecked,
                self.clock,
                StopRequest(InterruptibleEvent()),
            )

    def find_problems(self) -> list[str]:
        self.check_usable()
        if self.location.path is None:
            return super().find_problems()
        try:
            return integrity_check.find_problems(self.location)
        except Unavailable as error:
            if error.reason != "storage":
                raise
            return [str(error)]

    def repair(self) -> None:
        self.check_usable()
        if self.location.path is not None:
            integrity_check.check_integrity(self.location)
        super().repair()

    def _create_maintenance(self, passes: Sequence[MaintenancePass]) -> Maintenance:
        """Returns a `Maintenance` that runs `passes`, and also those that a SQLite file needs."""
        file_passes: list[MaintenancePass] = []
        if self._checkpointer is not None:
            file_passes = [
                MaintenancePass(
                    "transactions", _TRANSACTIONS_EVERY_MS, self._transactions.warn_if_open_too_long
                ),
                MaintenancePass("reclaim", _RECLAIM_EVERY_MS, self._checkpointer.reclaim_if_due),
                MaintenancePass(
                    _RESERVE_PASS, _RESERVE_EVERY_MS, self._checkpointer.restore_reserve
                ),
                MaintenancePass(
                    _CHECKPOINT_PASS, _CHECKPOINT_EVERY_MS, self._checkpointer.checkpoint_if_due
                ),
            ]
        return super()._create_maintenance((*passes, *file_passes))

    def _run_unchecked(self, operation: Operation[T]) -> T:
        """Runs a maintenance operation, taking SQLite's write lock only if it finds work."""
        operation.try_without_write_lock = True
        with MeasuredBlock(self._meter, operation):
            return self._writer.run(operation, monotonic() + DEFAULT_LOCK_TIMEOUT_S)

    def _check_log(self) -> None:
        """Runs after many writes, and requests a checkpoint if the write-ahead log is large."""
        self._upkeep.check_wal_size()
        if (
            self._started
            and self._checkpointer is not None
            and self._checkpointer.is_checkpoint_urgent()
        ):
            self._maintenance.request_pass(_CHECKPOINT_PASS)

    def _status_fields(self, probe: HealthProbe) -> dict[str, Any]:
        return {
            "wal_size_bytes": probe.log_bytes or 0,
            "free_pages": probe.free_pages or 0,
            "sqlite_version": sqlite3.sqlite_version,
            "pragmas": self._pragmas,
            "warnings": health.collect_warnings(
                probe,
                self._pragmas,
                self.location,
                self.presence,
                self.reserve,
                self._transactions.current,
                reset_bug_risk=self._foreign.has_wal_reset_risk,
            ),
        }

    def probe(self) -> HealthProbe:
        return health.probe_health(
            self._with_connection,
            self.location.path,
            self.presence,
            self.reserve,
            self._checkpointer,
            self._meter,
        )

    def pool_stats(self) -> Pool:
        readers = [each for each in (self._reader, self._lookup_reader) if each is not None]
        return health.pool_stats(self._backlog, self._writer, readers, self._checkpointer)

    def _with_connection(self, query: Callable[[sqlite3.Connection], T]) -> T:
        deadline = monotonic() + health.PROBE_WAIT_S
        if self._reader is not None:
            return self._reader.with_connection(query, deadline)
        with self._writer.exclusive_connection(deadline):
            return query(self._connection)

    def _drain(self, timeout: float) -> None:
        self._watch.stop()
        for reader in (self._reader, self._lookup_reader):
            if reader is not None:
                reader.finish()
        if not self._writer.drain_and_close(timeout):
            raise InTransaction(f"a transaction has kept this queue from closing for {timeout:g} s")
        self._transactions.shutdown()

    def _release(self) -> None:
        self._membership.close()
        with delay_forks():
            self._resources.close()
