"""The store on a remote libSQL database, which any number of processes share."""

from __future__ import annotations

import logging
import os
import sqlite3
from collections.abc import Sequence
from contextlib import suppress
from time import monotonic, perf_counter
from typing import Any, Final, NoReturn, TypeVar

from mqlite.clock import Clock
from mqlite.engine.migrations import Migration
from mqlite.engine.state import lease_expiry
from mqlite.engine.steps import MaintenancePass, Operation
from mqlite.errors import InvalidArgument, MqliteError, OutcomeUnknown, Unsupported
from mqlite.observation.schema import Pool
from mqlite.stores.libsql import schema
from mqlite.stores.libsql.clock import LibsqlClock
from mqlite.stores.libsql.failures import (
    TRANSACTION_LOST_ERRORS,
    is_response_or_row_too_large,
    is_row_too_large,
    open_with_retries,
    raise_translated,
    retry_delay_s,
    translate_error,
)
from mqlite.stores.libsql.hrana import HranaClient, Query, Stream
from mqlite.stores.libsql.location import LibsqlLocation, parse_location
from mqlite.stores.libsql.name_cache import LibsqlCatalogCache, OutdatedCatalogCache
from mqlite.stores.libsql.runner import LibsqlRunner
from mqlite.stores.libsql.transactions import LibsqlTransaction
from mqlite.stores.libsql.watcher import Watcher
from mqlite.stores.libsql.write_lock import SharedWriteLock
from mqlite.stores.lock_handles import TransactionLockHandle
from mqlite.stores.maintenance import Maintenance
from mqlite.stores.remote import RemoteStore
from mqlite.stores.retries import call_with_retries
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S, HealthProbe, parse_synchronous
from mqlite.stores.thread_pool import OperationPool
from mqlite.stores.tickets import Ticket

T = TypeVar("T")

_WRITER_THREADS: Final = 4
_SETTLEMENT_THREADS: Final = 2
"""Extra writer threads for operations that settle (for example, complete) messages, so that
finished work does not wait behind sends."""
_READER_THREADS: Final = 4
_BATCH_WAIT_FRACTION: Final = 0.1
"""How long the thread pool waits for more operations to join a batch, as a fraction of the last
round trip."""
_MAX_BATCH_WAIT_S: Final = 0.005
_MIN_PASS_PERIOD_MS: Final = 60_000
"""The shortest interval of a maintenance pass. It can be this long because the `Watcher` polls for
due work, and a pass also runs as soon as its work is due."""
_END_LEASES_S: Final = 1.0
"""The timeout for ending one chunk of this store's leases when it closes."""
_SELECT_SIZE: Final = Query(
    "SELECT page_count * page_size FROM pragma_page_count(), pragma_page_size()"
)


class LibsqlStore(RemoteStore):
    """The `Store` on a libSQL server. Each operation is a transaction of its own; the server runs
    one at a time."""

    supports_visit = True  # a short-lived process can open it without running maintenance
    location: LibsqlLocation
    name_cache: LibsqlCatalogCache  # the cache of queues and topics

    def __init__(
        self,
        database: str,
        *,
        clock: Clock | None = None,
        synchronous: str = "NORMAL",
        logger: logging.Logger | None = None,
    ) -> None:
        """Opens a `libsql://`, `https://` or `http://` URL and brings its schema up to date.

        `synchronous` has no effect, because the server decides how durable a commit is. If a
        `clock` is given, no background thread runs, and maintenance runs only through `maintain`.
        Raises InvalidArgument, SchemaMismatch, Unavailable.
        """
        parse_synchronous(synchronous)
        self._server_clock = LibsqlClock()
        super().__init__(
            parse_location(database), LibsqlCatalogCache(), clock, self._server_clock, logger
        )
        self.server = HranaClient(self.location)
        self.server.on_retry = self._meter.record_retry
        deadline = monotonic() + DEFAULT_LOCK_TIMEOUT_S
        try:
            self.applied_migrations = open_with_retries(
                lambda: self._migrate(deadline), deadline, self._meter.record_retry
            )
        except Exception as error:
            self.server.close()
            raise_translated(error)
        self._write_gate = SharedWriteLock()
        """Makes this process's writes wait while the application holds a transaction open."""
        self._lease_mark = os.urandom(4).hex()
        """A random string, the *mark*, that this store puts into each of its lease tokens. `close`
        finds the store's leases by it."""
        self._has_claimed = False
        self._watcher = Watcher(
            self.server,
            self._server_clock,
            self.name_cache,
            self.waiters,
            self.deadlines,
            self._logger,
        )
        self._thread_pool = OperationPool(
            self._run,
            _WRITER_THREADS,
            _SETTLEMENT_THREADS,
            lambda: min(_BATCH_WAIT_FRACTION * self.server.last_round_trip_s, _MAX_BATCH_WAIT_S),
        )
        self._read_pool = OperationPool(self._run, _READER_THREADS, 0)

    def _migrate(self, deadline: float) -> Sequence[Migration]:
        applied = schema.migrate(self.server, self.location, self.clock.now(), deadline)
        self._sync_clock(deadline)
        return applied

    def _sync_clock(self, deadline: float) -> None:
        """Measures the server's time, if it is not known or this machine's clock has jumped."""
        if self._auto_maintenance and self._server_clock.needs_measurement:
            self._server_clock.measure_offset(self.server, deadline)

    def _start_threads(self) -> None:
        self._watcher.start()
        super()._start_threads()

    def run_overdue_maintenance(self) -> None:
        super().run_overdue_maintenance()
        self._watcher.use_short_refresh_interval()

    def _pool_for(self, ticket: Ticket) -> OperationPool:
        reads = ticket.operation is not None and ticket.operation.read_only
        return self._read_pool if reads else self._thread_pool

    def _run(self, operation: Operation[T], deadline: float, waits_for_locks: bool) -> T:
        """Runs the operation in its own transaction, and retries it when that is safe.
        `waits_for_locks` is ignored; only the PostgreSQL store uses it."""

        def run() -> T:
            self._sync_clock(deadline)
            if operation.read_only:
                return self._run_once(operation, deadline)
            with self._write_gate.shared(deadline):
                return self._run_once(operation, deadline)

        try:
            return call_with_retries(run, deadline, self._meter.record_retry, retry_delay_s)
        except Exception as error:
            raise_translated(error)

    def _run_once(
        self, operation: Operation[T], deadline: float, *, cached: bool = True, row_limit: int = 0
    ) -> T:
        """Runs and commits the operation, and publishes its effects, such as wake-ups.

        Two failures make it start again. If the cache of queues and topics was outdated, it runs
        with `cached=False`, which reads them from the database. If a response was too large, it
        runs with a smaller `row_limit`, the number of rows to claim or read at a time (0 means no
        limit).
        """
        runner = LibsqlRunner(
            self.server,
            self.clock,
            self.name_cache,
            deadline,
            self.deadlines.earliest,
            operation=operation,
            get_holder_mark=self._mark_for_new_lease,
            use_catalog_cache=cached,
            row_limit=row_limit,
        )
        try:
            result = runner.run_and_commit(operation)
        except BaseException as error:
            runner.abort()
            if isinstance(error, OutdatedCatalogCache):
                self.name_cache.forget()
                return self._run_once(operation, deadline, cached=False, row_limit=row_limit)
            # An operation has a `size` if it adds data, as a send does.
            if isinstance(error, OutcomeUnknown) and (
                operation.estimated_bytes or operation.is_settlement
            ):
                # The commit might have succeeded, and made messages ready or scheduled them.
                # Nothing announces those, so make maintenance and all waiters check the database.
                self.deadlines.invalidate(self.clock.now())
                self.waiters.wake_all_channels()
            # Fewer rows make a response smaller, but they do not make a single row smaller. The
            # exception is a claim: it may save all its messages in one row, for a retry to find.
            fewer_rows_help = runner.max_rows_requested > 1 and (
                runner.has_attempted_batch_claim or not is_row_too_large(error)
            )
            if is_response_or_row_too_large(error) and fewer_rows_help:
                return self._run_once(
                    operation, deadline, cached=cached, row_limit=runner.max_rows_requested // 2
                )
            raise
        self.publish_effects(runner.take_effects())
        # Leases may have expired during the commit. A result that contains leases has a `check_leases_after_commit`
        # method, which drops or reports the expired ones.
        recheck = getattr(result, "check_leases_after_commit", None)
        return result if recheck is None else recheck(self.clock.now())

    def _mark_for_new_lease(self) -> str:
        """Returns `_lease_mark`, and records that `close` may have leases to end."""
        self._has_claimed = True
        return self._lease_mark

    def _begin(self) -> LibsqlTransaction:
        """Opens a transaction for the application, once this process's other writes have ended."""
        deadline = monotonic() + DEFAULT_LOCK_TIMEOUT_S
        lock_handle = TransactionLockHandle(self._write_gate.lock)

        def begin() -> LibsqlRunner:
            self._sync_clock(deadline)
            runner = LibsqlRunner(
                self.server,
                self.clock,
                self.name_cache,
                deadline,
                get_holder_mark=self._mark_for_new_lease,
            )
            try:
                runner.begin_app_transaction()
            except BaseException:
                runner.abort()
                raise
            return runner

        try:
            self._write_gate.acquire_exclusive(lock_handle, deadline)
            runner = call_with_retries(begin, deadline, self._meter.record_retry, retry_delay_s)
        except BaseException as error:
            lock_handle.undo_and_release()
            raise_translated(error)
        return LibsqlTransaction(self, runner, lock_handle)

    def _create_maintenance(self, passes: Sequence[MaintenancePass]) -> Maintenance:
        infrequent = [
            each._replace(interval_ms=max(each.interval_ms, _MIN_PASS_PERIOD_MS)) for each in passes
        ]
        return super()._create_maintenance(infrequent)

    def join_transaction(self, connection: Any) -> NoReturn:
        self.check_usable()  # raises if the store cannot be used now
        raise InvalidArgument(
            "a remote libSQL database cannot be joined: use mq.transaction(), whose execute runs"
            " statements of your own"
        )

    def vacuum(self, *, full: bool = False) -> None:
        self.check_usable()
        raise Unsupported("a remote libSQL database is vacuumed by its server")

    def _warnings(self) -> list[str]:
        if self.location.sends_token_unencrypted:
            return ["the database token is sent unencrypted: use https:// or libsql://"]
        return []

    def probe(self) -> HealthProbe:
        started = perf_counter()
        try:
            [size] = Stream(self.server).execute([_SELECT_SIZE], monotonic(), close_stream=True)
        except (sqlite3.Error, *TRANSACTION_LOST_ERRORS) as error:
            self._meter.record_failure("read", "probe", started, translate_error(error) or error)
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
            file_bytes=size.rows()[0][0],
            log_bytes=None,
            is_at_original_location=True,
            sends_refused=False,
        )

    def pool_stats(self) -> Pool:
        idle, in_use = self.server.idle_connection_count, self.server.busy_connection_count
        return Pool(
            max_open=_WRITER_THREADS + _SETTLEMENT_THREADS + _READER_THREADS,
            open=idle + in_use,
            in_use=in_use,
            idle=idle,
            waits=self._write_gate.wait_count,
            wait_duration_seconds=self._write_gate.waited_s,
        )

    def _drain(self, timeout: float) -> None:
        self._thread_pool.close_and_wait(timeout)
        self._read_pool.close_and_wait(timeout)
        # `keeps_leases_on_close` means that the leases must be left to expire normally.
        if self._has_claimed and not self.keeps_leases_on_close:
            self._end_leases()

    def _end_leases(self) -> None:
        """Ends the leases of this store's own receivers. If that fails, they expire normally."""
        recover = lease_expiry.recover(self._lease_mark)
        with suppress(MqliteError):
            # Each run ends one chunk of leases, and returns their number.
            while (
                self._run(recover, monotonic() + _END_LEASES_S, waits_for_locks=False)
                >= lease_expiry.CHUNK_ROWS
            ):
                pass

    def _release(self) -> None:
        self._watcher.stop()
        self.server.close()
