"""The store on a PostgreSQL database, which any number of processes share."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from time import monotonic, perf_counter
from typing import Any, Final, TypeVar

import psycopg
from psycopg.errors import LockNotAvailable

from mqlite.clock import Clock
from mqlite.engine.steps import Effect, MaintenancePass, Operation
from mqlite.errors import Unavailable
from mqlite.observation.schema import Pool
from mqlite.runtime import forks
from mqlite.runtime.interrupts import try_acquire
from mqlite.runtime.locks import new_lock
from mqlite.stores.maintenance import Maintenance
from mqlite.stores.postgres import failures, joined, schema, settings
from mqlite.stores.postgres.clock import DatabaseClock
from mqlite.stores.postgres.connections import (
    Connection,
    PostgresLocation,
    connect,
    parse_location,
    probe_prepared_statements,
)
from mqlite.stores.postgres.failures import classify_commit_errors, raise_translated
from mqlite.stores.postgres.locks import NO_LOCKS, RestartWithLocks
from mqlite.stores.postgres.name_cache import SharedNameCache
from mqlite.stores.postgres.notifications.wakeups import Wakeups
from mqlite.stores.postgres.pool import ConnectionPool
from mqlite.stores.postgres.runner import NeedsTransaction, PostgresRunner, RestartOperation
from mqlite.stores.postgres.scan_floors import ScanFloorsByQueue
from mqlite.stores.postgres.transactions import PostgresTransaction
from mqlite.stores.remote import RemoteStore
from mqlite.stores.retries import NeedsExclusiveLock
from mqlite.stores.store import (
    DEFAULT_LOCK_TIMEOUT_S,
    AsyncJoinedTransaction,
    HealthProbe,
    JoinedTransaction,
    LockContended,
    parse_synchronous,
)
from mqlite.stores.thread_pool import OperationPool

T = TypeVar("T")

_SELECT_SIZE: Final = "SELECT pg_database_size(current_database())"
_SETTLEMENT_CONNECTIONS: Final = 2
"""Extra connections for *settlements*, the operations that complete or otherwise end a message's
delivery. They keep finished work from waiting behind sends."""
REPLAN_S: Final = 1.0
"""A connection discards its query plans after this much time in operations.

The server keeps a plan for a nearly empty table until the next ANALYZE, however much the table
grows. We count working time instead of elapsed time, so the slower the plans are, the sooner they
are discarded, and an idle connection keeps its plans.
"""
_MIN_DUE_PASS_INTERVAL_MS: Final = 300_000
"""The shortest interval of a maintenance pass whose work has due times. It can be long, because the
poll of `Wakeups` finds due work within a second, and the pass then runs anyway."""
_MIN_OTHER_PASS_INTERVAL_MS: Final = 60_000
"""The shortest interval of any other maintenance pass."""
_NO_WAIT_S: Final = 0.25
"""The lock timeout of an operation that must give up soon (`Operation.fail_fast_if_locked`). It is long enough
for one of mqlite's own transactions to end."""
_EXPECT_FOLLOW_UPS_S: Final = 10.0
"""A *follow-up* is work that a transaction on the application's connection leaves until after its
commit. We do not see that commit, so for this long after a follow-up is recorded, each claim of
messages first runs any committed follow-ups."""
_INTERRUPTED_SEND_WAIT_S: Final = 1.0
"""How long `close` waits for a send on the main thread. A signal handler might be calling `close`
in the middle of that send, which then cannot finish."""
_MAX_RESTARTS: Final = 2
"""An operation that changes queues or topics restarts if another such change commits first. After
this many restarts it begins by locking out other changes, because short ones could otherwise
restart a long one indefinitely."""
_FIRST_LOCK_WAIT_S: Final = 0.05
"""How long an operation first waits for a lock. It then raises Contended, and the thread pool runs
it again with a long wait. Such long waits are limited to half of the connections."""


class PostgresStore(RemoteStore):
    """The `Store` on PostgreSQL. Each operation is a transaction of its own, in READ COMMITTED."""

    location: PostgresLocation
    name_cache: SharedNameCache
    """The cache of queues and topics."""

    def __init__(
        self,
        database: str,
        *,
        clock: Clock | None = None,
        synchronous: str = "NORMAL",
        logger: logging.Logger | None = None,
    ) -> None:
        """Opens a `postgresql://` URL and brings its schema up to date. If a `clock` is given, no
        background thread runs, and maintenance runs only through `maintain`. Raises
        InvalidArgument, SchemaMismatch, Unavailable."""
        self._server_clock = DatabaseClock()
        super().__init__(
            parse_location(database), SharedNameCache(), clock, self._server_clock, logger
        )
        self._synchronous = parse_synchronous(synchronous)
        try:
            with self._connect(DEFAULT_LOCK_TIMEOUT_S) as connection:
                self.location = replace(
                    self.location,
                    supports_prepared_statements=probe_prepared_statements(connection),
                )
                [(unsupported,)] = connection.execute(
                    f"SELECT {settings.UNSUPPORTED_SETTING_SQL}"
                ).fetchall()
                settings.reject_unsupported_setting(unsupported)
                self.applied_migrations = schema.migrate(
                    connection, self.location, self.clock.now()
                )
                self._tables = joined.read_schema_identity(connection, self.location.schema)
        except psycopg.Error as error:
            raise_translated(error)
        self.work_pool = ConnectionPool(self._connect, self.location.pool_size)
        self._settling_pool = ConnectionPool(self._connect, _SETTLEMENT_CONNECTIONS)
        self._runners: dict[Connection, PostgresRunner] = {}
        self._floors = ScanFloorsByQueue()
        self._caller = new_lock()
        """Held while an operation runs *inline*: on the calling thread instead of in the thread
        pool. Only one operation at a time does so."""
        self._caller_interruptible = False
        """Whether a signal handler or gevent can interrupt that operation."""
        self._follow_ups_until = float("-inf")
        """The monotonic time until which claims look for follow-ups."""
        self._thread_pool = OperationPool(
            self._run, self.location.pool_size, _SETTLEMENT_CONNECTIONS
        )
        self._wakeups = Wakeups(
            self.location.schema,
            self._connect,
            self._with_spare_connection,
            self._server_clock,
            self.name_cache,
            self.deadlines,
            self.waiters,
            self._logger,
        )

    @property
    def listener_healthy(self) -> bool:
        """False while a connection for wake-ups cannot be opened."""
        return not self._wakeups.disconnected_threads

    def _start_threads(self) -> None:
        self._wakeups.start()
        super()._start_threads()

    def _connect(self, timeout: float) -> Connection:
        connection = connect(self.location, timeout, synchronous_commit=self._synchronous != "OFF")
        if self._auto_maintenance:
            self._server_clock.measure(connection)
        # After a failover the new connection leads to another server, whose queues and topics may
        # differ from the cached ones.
        self.name_cache.clear()
        return connection

    def _with_spare_connection(self, work: Callable[[Connection], object]) -> None:
        """Runs a notification or poll on a pooled connection, without waiting behind
        transactions."""
        pool = self.work_pool
        (pool if pool.in_use_count < pool.size else self._settling_pool).run(work, 1)

    def start(self, *, prefer_for_maintenance: bool = False) -> None:
        # A claim does not check that its cached queue is current. So a process that receives needs
        # the poll, which drops the cache when another process has changed a queue.
        self._wakeups.polls_without_waiters = True
        super().start()

    def delegate_maintenance(self) -> None:
        """Leaves periodic maintenance to another process. Until this process has a waiter or calls
        `start`, it also stops polling every second."""
        self._wakeups.polls_without_waiters, self._maintenance.runs_at_intervals = False, False

    def _dispatch(
        self, operation: Operation[T], deadline: float, abandoned: Callable[[T], object] | None
    ) -> T:
        """Runs the operation inline if the store is idle, which saves two thread switches, and
        otherwise in the thread pool.

        If a signal handler or gevent can interrupt the calling thread, only sends run inline,
        because an interrupted send leaves nothing to undo. Other operations also go to the pool if
        it can merge them into a batch.
        """
        interruptible = (
            threading.current_thread() is threading.main_thread() or forks.is_gevent_patched()
        )
        # A send is `try_without_write_lock` (one statement might be enough), and has a `size` (it adds data).
        is_send = operation.try_without_write_lock and operation.estimated_bytes
        if (
            is_send or not (interruptible or operation.merge_spec)
        ) and not self._thread_pool.is_busy:
            # This is `acquire(False)`. After a direct call, a signal handler could raise before the
            # result is stored, and leak the lock. Python runs no handler while it unpacks a `map`.
            (acquired,) = map(self._caller.acquire, (False,))
            if acquired:
                self._caller_interruptible = interruptible
                try:
                    return self._run(operation, deadline, waits_for_locks=False)
                except LockContended:
                    pass  # the thread pool runs it again, and can wait longer
                finally:
                    self._caller.release()
        return super()._dispatch(operation, deadline, abandoned)

    def _run(self, operation: Operation[T], deadline: float, waits_for_locks: bool) -> T:
        """Runs the operation in its own transaction, retrying after conflicts. Unless
        `waits_for_locks` is set, it raises Contended after a short wait for a lock."""

        def run_on(connection: Connection) -> T:
            started = monotonic()
            wait_s = (
                max(deadline - started, _FIRST_LOCK_WAIT_S)
                if waits_for_locks
                else _FIRST_LOCK_WAIT_S
            )
            wait_s = _NO_WAIT_S if operation.fail_fast_if_locked else wait_s
            try:
                return self._run_on(connection, operation, wait_s)
            except LockNotAvailable as error:
                # The runner shortens the timeout where it risks a deadlock. So a timeout before
                # `wait_s` calls for an ordinary retry, not for a longer wait.
                if waits_for_locks or monotonic() - started < wait_s:
                    raise
                raise LockContended from error

        def run() -> T:
            pool = self.work_pool
            if operation.is_settlement and pool.in_use_count == pool.size:
                pool = self._settling_pool
            return pool.run(run_on, deadline - monotonic())

        return failures.with_retries(run, deadline, self._meter.record_retry)

    def _run_on(self, connection: Connection, operation: Operation[T], wait_s: float) -> T:
        """Runs and commits the operation on this connection.

        The runner raises one of four exceptions to have the operation restarted:

        - NeedsExclusiveLock: it must run `alone`, while no other transaction writes.
        - Outdated: it must look up its queues and topics again.
        - LockedLate: it must take `locks` on keys, such as FIFO groups, at its beginning.
        - NeedsTransaction: it cannot run `unlocked`, that is, as one autocommitted statement.
        """
        runner = self.runner_for(connection)
        if runner.busy_s_since_plan_reset >= REPLAN_S:
            runner.busy_s_since_plan_reset = 0
            connection.execute("DISCARD PLANS", prepare=False)
        started, alone = monotonic(), False
        locks, name_change_restarts = NO_LOCKS, 0
        unlocked = operation.try_without_write_lock and operation.estimated_bytes > 0
        while True:
            lock_version = name_change_restarts >= _MAX_RESTARTS
            runner.reset(
                operation,
                exclusive_fence=alone,
                lock_timeout_s=wait_s,
                locks=locks,
                allow_autocommit_send=unlocked,
                lock_catalog_version=lock_version,
            )
            try:
                result = runner.run(operation)
                runner.increment_version_if_changed()
                break
            except (
                NeedsExclusiveLock,
                RestartOperation,
                RestartWithLocks,
                NeedsTransaction,
            ) as restart:
                connection.rollback()
                # Every reason but an outdated cache rules out a single autocommitted statement.
                unlocked = unlocked and isinstance(restart, RestartOperation)
                name_change_restarts += (
                    isinstance(restart, RestartOperation) and runner.has_changed_catalogue
                )
                alone = alone or isinstance(restart, NeedsExclusiveLock)
                locks = restart.locks if isinstance(restart, RestartWithLocks) else locks
        runner.busy_s_since_plan_reset += monotonic() - started
        if runner.in_transaction:
            with classify_commit_errors(connection, repeatable=runner.repeatable):
                connection.commit()
        runner.invalidate_cache_after_commit()
        self.publish_effects(runner.take_effects())
        # Leases might have expired during the commit. A result that holds leases has a method
        # `check_leases_after_commit`, which drops or reports the expired ones.
        recheck = getattr(result, "check_leases_after_commit", None)
        return result if recheck is None else recheck(self.clock.now())

    def runner_for(self, connection: Connection) -> PostgresRunner:
        """Returns the connection's runner, creating it on first use."""
        runner = self._runners.get(connection)
        if runner is None:
            # Take this opportunity to drop the runners of closed connections.
            for other in self._runners.copy():
                if other.closed:
                    self._runners.pop(other, None)
            runner = PostgresRunner(
                connection,
                self.clock,
                self.name_cache,
                self.location.schema,
                self._synchronous,
                self.deadlines.earliest,
                encoding=connection.info.parameter_status("server_encoding") or "UTF8",
                queue_floors=self._floors,
            )
            runner.publish_autocommitted_effects = self.publish_effects
            runner.expects_follow_ups = lambda: monotonic() < self._follow_ups_until
            self._runners[connection] = runner
        return runner

    def publish_effects(self, effects: Sequence[Effect]) -> None:
        """Publishes committed effects, such as wake-ups, here and to other processes."""
        if self._floors:
            self._floors.on_commit(effects)
        super().publish_effects(effects)
        self._wakeups.on_commit(effects)

    def _begin(self) -> PostgresTransaction:
        deadline = monotonic() + DEFAULT_LOCK_TIMEOUT_S

        def begin() -> PostgresTransaction:
            connection = self.work_pool.getconn(deadline - monotonic())
            try:
                return PostgresTransaction(
                    self, self.work_pool, connection, self.runner_for(connection)
                )
            except BaseException:
                self.work_pool.putconn(connection)
                raise

        return failures.with_retries(begin, deadline, self._meter.record_retry)

    def join_transaction(self, connection: Any) -> JoinedTransaction | AsyncJoinedTransaction:
        self.check_usable()  # raises if the store cannot be used now
        return joined.join(
            connection,
            self.clock,
            self.location.schema,
            self._tables,
            self.check_usable,
            self._expect_follow_ups,
        )

    def _expect_follow_ups(self) -> None:
        self._follow_ups_until = monotonic() + _EXPECT_FOLLOW_UPS_S

    def _create_maintenance(self, passes: Sequence[MaintenancePass]) -> Maintenance:
        infrequent = [
            each._replace(
                interval_ms=max(
                    each.interval_ms,
                    _MIN_DUE_PASS_INTERVAL_MS if each.due_kind else _MIN_OTHER_PASS_INTERVAL_MS,
                )
            )
            for each in passes
        ]
        return super()._create_maintenance(infrequent)

    def vacuum(self, *, full: bool = False) -> None:
        self.check_usable()
        try:
            schema.vacuum(self.location, full=full)
        except psycopg.Error as error:
            raise_translated(error)

    def _warnings(self) -> list[str]:
        with suppress(psycopg.Error, Unavailable):
            return self.work_pool.run(partial(schema.vacuum_warnings, location=self.location), 1)
        return []

    def probe(self) -> HealthProbe:
        started = perf_counter()
        try:
            size = self.work_pool.run(lambda each: each.execute(_SELECT_SIZE).fetchone(), 1)
        except (psycopg.Error, Unavailable) as error:
            self._meter.record_failure("read", "probe", started, error)
            return HealthProbe(
                ping_s=None,
                free_pages=None,
                file_bytes=None,
                log_bytes=None,
                is_at_original_location=False,  # the database was not found where it was opened
                sends_refused=False,
            )
        self._meter.record_success("read", started)
        return HealthProbe(
            ping_s=perf_counter() - started,
            free_pages=None,
            file_bytes=size[0] if size else None,
            log_bytes=None,
            is_at_original_location=True,
            sends_refused=False,
        )

    def pool_stats(self) -> Pool:
        pools = (self.work_pool, self._settling_pool)
        idle, in_use = (
            sum(each.idle_count for each in pools),
            sum(each.in_use_count for each in pools),
        )
        return Pool(
            max_open=sum(each.size for each in pools),
            open=idle + in_use,
            in_use=in_use,
            idle=idle,
            waits=sum(each.wait_count for each in pools),
            wait_duration_seconds=sum(each.waited_s for each in pools),
        )

    def _drain(self, timeout: float) -> None:
        self._thread_pool.close_and_wait(timeout)
        # Also wait for an operation that is running inline, by acquiring its lock.
        if try_acquire(
            self._caller,
            min(timeout, _INTERRUPTED_SEND_WAIT_S) if self._caller_interruptible else timeout,
        ):
            self._caller.release()

    def _release(self) -> None:
        self._wakeups.stop()  # after the last commit, so that its notification is still sent
        self.work_pool.close()
        self._settling_pool.close()
