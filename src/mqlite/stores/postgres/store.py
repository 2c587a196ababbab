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
from mqlite.engine.steps import Effect, Operation, Pass
from mqlite.errors import Unavailable
from mqlite.observation.schema import Pool
from mqlite.runtime import forks
from mqlite.runtime.interrupts import taken
from mqlite.stores.maintenance import Maintenance
from mqlite.stores.postgres import failures, joined, schema, settings
from mqlite.stores.postgres.clock import DatabaseClock
from mqlite.stores.postgres.connections import (
    Connection,
    PostgresLocation,
    connect,
    may_prepare,
    parse_location,
)
from mqlite.stores.postgres.failures import committing, reraise
from mqlite.stores.postgres.floors import QueueFloors
from mqlite.stores.postgres.locks import NO_LOCKS, LockedLate
from mqlite.stores.postgres.name_cache import SharedNames
from mqlite.stores.postgres.notifications.wakeups import Wakeups
from mqlite.stores.postgres.pool import ConnectionPool
from mqlite.stores.postgres.runner import (
    NeedsTransaction,
    Outdated,
    PostgresRunner,
)
from mqlite.stores.postgres.transactions import PostgresTransaction
from mqlite.stores.remote import MustBeAlone, RemoteStore
from mqlite.stores.store import (
    WAIT_S,
    AsyncJoinedTransaction,
    Contended,
    JoinedTransaction,
    Probe,
    parse_synchronous,
)
from mqlite.stores.thread_pool import OperationPool

T = TypeVar("T")

_SELECT_SIZE: Final = "SELECT pg_database_size(current_database())"
_SETTLING: Final = 2
"""Extra connections for settlements, so that finished work does not wait behind sends."""
REPLAN_S: Final = 1.0
"""A connection discards its query plans after this much time in operations.

The server keeps a plan for a nearly empty table until the next ANALYZE, however much the table
grows. Counting work instead of elapsed time drops the slowest plans first, and costs an idle
connection nothing.
"""
_DUE_PASS_MS: Final = 300_000
"""The period of a maintenance pass with deadlines. It is long, because `Wakeups` polls for due
work."""
_OTHER_PASS_MS: Final = 60_000
_NO_WAIT_S: Final = 0.25
"""The lock timeout of an operation with `no_wait`: enough for one of our own transactions to end."""
_COMMIT_WITHIN_S: Final = 10.0
"""How long claims run follow-ups first, after a joined transaction has recorded one."""
_CALLER_S: Final = 1.0
"""How long `close` waits for a send on the main thread. A signal handler may be calling `close` in
the middle of that send, which then cannot finish."""
_MAX_RESTARTS: Final = 2
_FIRST_LOCK_WAIT_S: Final = 0.05
"""How long an operation first waits for a lock. It then moves to the thread pool's queue for long
waits, which may use only half of the connections."""


class PostgresStore(RemoteStore):
    """The `Store` on PostgreSQL. Each operation is a transaction of its own, in READ COMMITTED."""

    location: PostgresLocation
    names: SharedNames

    def __init__(
        self,
        database: str,
        *,
        clock: Clock | None = None,
        synchronous: str = "NORMAL",
        logger: logging.Logger | None = None,
    ) -> None:
        """Open a `postgresql://` URL and bring its schema up to date. With a `clock` no background
        thread runs: see `maintain`. Raises InvalidArgument, SchemaMismatch, Unavailable."""
        self._server_clock = DatabaseClock()
        super().__init__(parse_location(database), SharedNames(), clock, self._server_clock, logger)
        self._synchronous = parse_synchronous(synchronous)
        try:
            with self._connect(WAIT_S) as connection:
                self.location = replace(self.location, prepares=may_prepare(connection))
                [(unsupported,)] = connection.execute(f"SELECT {settings.UNSUPPORTED}").fetchall()
                settings.check_supported(unsupported)
                self.migrated = schema.migrate(connection, self.location, self.clock.now())
                self._tables = joined.find_tables(connection, self.location.schema)
        except psycopg.Error as error:
            reraise(error)
        self.work_pool = ConnectionPool(self._connect, self.location.connections)
        self._settling_pool = ConnectionPool(self._connect, _SETTLING)
        self._runners: dict[Connection, PostgresRunner] = {}
        self._floors = QueueFloors()
        self._caller = threading.Lock()
        """Held by the one caller that is running an operation on its own thread."""
        self._caller_exposed = False
        """Whether a signal handler or gevent can interrupt that caller."""
        self._follow_ups_until = float("-inf")
        self._thread_pool = OperationPool(self._run, self.location.connections, _SETTLING)
        self._wakeups = Wakeups(
            self.location.schema,
            self._connect,
            self._borrow,
            self._server_clock,
            self.names,
            self.deadlines,
            self.waiters,
            self._logger,
        )

    @property
    def listener_healthy(self) -> bool:
        """False while a connection for wake-ups cannot be opened."""
        return not self._wakeups.failing

    def _start_threads(self) -> None:
        self._wakeups.start()
        super()._start_threads()

    def _connect(self, timeout: float) -> Connection:
        connection = connect(self.location, timeout, flushed=self._synchronous != "OFF")
        if self._background:
            self._server_clock.measure(connection)
        self.names.forget()
        return connection

    def _borrow(self, work: Callable[[Connection], object]) -> None:
        """Runs a notification or poll on a pooled connection, without waiting behind
        transactions."""
        pool = self.work_pool
        (pool if pool.in_use < pool.size else self._settling_pool).run(work, 1)

    def start(self, *, broker: bool = False) -> None:
        # needed because a claim does not check that its queue's settings are current
        self._wakeups.polls = True
        super().start()

    def leave_maintenance(self) -> None:
        self._wakeups.polls, self._maintenance.periodic = False, False

    def _dispatch(
        self, operation: Operation[T], deadline: float, abandoned: Callable[[T], object] | None
    ) -> T:
        """Runs the operation on the caller's thread if the store is idle, which saves two thread
        switches. If a signal handler or gevent can interrupt that thread, only sends do this,
        because an interrupted send leaves nothing to undo."""
        exposed = threading.current_thread() is threading.main_thread() or forks.patched()
        sends = operation.optimistic and operation.size
        if (sends or not (exposed or operation.merge)) and not self._thread_pool.busy:
            (free,) = map(self._caller.acquire, (False,))
            if free:
                self._caller_exposed = exposed
                try:
                    return self._run(operation, deadline, False)
                except Contended:
                    pass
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
            wait_s = _NO_WAIT_S if operation.no_wait else wait_s
            try:
                return self._run_on(connection, operation, wait_s)
            except LockNotAvailable as error:
                if waits_for_locks or monotonic() - started < wait_s:
                    raise
                raise Contended from error

        def run() -> T:
            pool = self.work_pool
            if operation.settles and pool.in_use == pool.size:
                pool = self._settling_pool
            return pool.run(run_on, deadline - monotonic())

        return failures.with_retries(run, deadline, self._meter.retried)

    def _run_on(self, connection: Connection, operation: Operation[T], wait_s: float) -> T:
        """Runs and commits the operation, restarting it when it needs other locks or fresh
        names."""
        runner = self.runner(connection)
        if runner.worked_s >= REPLAN_S:
            runner.worked_s = 0
            connection.execute("DISCARD PLANS", prepare=False)
        started, alone = monotonic(), False
        locks, restarts = NO_LOCKS, 0
        unlocked = operation.optimistic and operation.size > 0
        while True:
            # After two restarts, lock the catalogue. Otherwise short changes of queues could
            # restart a long one indefinitely.
            naming = restarts >= _MAX_RESTARTS
            runner.begin(
                operation, alone=alone, wait_s=wait_s, locks=locks, unlocked=unlocked, naming=naming
            )
            try:
                result = runner.run(operation)
                runner.finish()
                break
            except (MustBeAlone, Outdated, LockedLate, NeedsTransaction) as why:
                connection.rollback()
                unlocked = unlocked and isinstance(why, Outdated)
                restarts += isinstance(why, Outdated) and runner.changes_names
                alone = alone or isinstance(why, MustBeAlone)
                locks = why.locks if isinstance(why, LockedLate) else locks
        runner.worked_s += monotonic() - started
        if runner.in_transaction:
            with committing(connection, repeatable=runner.repeatable):
                connection.commit()
        runner.committed()
        self.publish_effects(runner.take_effects())
        recheck = getattr(result, "recheck", None)
        return result if recheck is None else recheck(self.clock.now())

    def runner(self, connection: Connection) -> PostgresRunner:
        """Returns the runner for this connection, creating it on first use."""
        found = self._runners.get(connection)
        if found is None:
            for other in self._runners.copy():
                if other.closed:
                    self._runners.pop(other, None)
            found = PostgresRunner(
                connection,
                self.clock,
                self.names,
                self.location.schema,
                self._synchronous,
                self.deadlines.earliest,
                encoding=connection.info.parameter_status("server_encoding") or "UTF8",
                queue_floors=self._floors,
            )
            found.publish = self.publish_effects
            found.expects_follow_ups = lambda: monotonic() < self._follow_ups_until
            self._runners[connection] = found
        return found

    def publish_effects(self, effects: Sequence[Effect]) -> None:
        """Publishes committed effects in this process, and notifies the others."""
        if self._floors:
            self._floors.on_commit(effects)
        super().publish_effects(effects)
        self._wakeups.on_commit(effects)

    def _begin(self) -> PostgresTransaction:
        deadline = monotonic() + WAIT_S

        def begin() -> PostgresTransaction:
            connection = self.work_pool.getconn(deadline - monotonic())
            try:
                return PostgresTransaction(
                    self, self.work_pool, connection, self.runner(connection)
                )
            except BaseException:
                self.work_pool.putconn(connection)
                raise

        return failures.with_retries(begin, deadline, self._meter.retried)

    def join(self, connection: Any) -> JoinedTransaction | AsyncJoinedTransaction:
        self.admit()
        return joined.join(
            connection,
            self.clock,
            self.location.schema,
            self._tables,
            self.admit,
            self._expect_follow_ups,
        )

    def _expect_follow_ups(self) -> None:
        self._follow_ups_until = monotonic() + _COMMIT_WITHIN_S

    def _maintained_by(self, passes: Sequence[Pass]) -> Maintenance:
        infrequent = [
            each._replace(every_ms=max(each.every_ms, _DUE_PASS_MS if each.due else _OTHER_PASS_MS))
            for each in passes
        ]
        return super()._maintained_by(infrequent)

    def vacuum(self, *, full: bool = False) -> None:
        self.admit()
        try:
            schema.vacuum(self.location, full=full)
        except psycopg.Error as error:
            reraise(error)

    def _warnings(self) -> list[str]:
        with suppress(psycopg.Error, Unavailable):
            return self.work_pool.run(partial(schema.vacuum_warnings, location=self.location), 1)
        return []

    def probe(self) -> Probe:
        started = perf_counter()
        try:
            size = self.work_pool.run(lambda each: each.execute(_SELECT_SIZE).fetchone(), 1)
        except (psycopg.Error, Unavailable) as error:
            self._meter.failed("read", "probe", started, error)
            return Probe(None, None, None, None, False, False)
        self._meter.succeeded("read", started)
        return Probe(perf_counter() - started, None, size[0] if size else None, None, True, False)

    def pool(self) -> Pool:
        pools = (self.work_pool, self._settling_pool)
        idle, in_use = sum(each.idle for each in pools), sum(each.in_use for each in pools)
        return Pool(
            max_open=sum(each.size for each in pools),
            open=idle + in_use,
            in_use=in_use,
            idle=idle,
            waits=sum(each.waits for each in pools),
            wait_duration_seconds=sum(each.waited_s for each in pools),
        )

    def _drain(self, timeout: float) -> None:
        self._thread_pool.finish(timeout)
        if taken(self._caller, min(timeout, _CALLER_S) if self._caller_exposed else timeout):
            self._caller.release()

    def _release(self) -> None:
        self._wakeups.stop()  # after the last commit, so that its notification is still sent
        self.work_pool.close()
        self._settling_pool.close()
