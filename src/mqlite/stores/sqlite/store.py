"""The store an embedded queue stands on: a SQLite file, or memory."""

from __future__ import annotations

import logging
import os
import sqlite3
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from time import monotonic, perf_counter
from typing import Any, Final, TypeVar

from mqlite import forks
from mqlite.clock import Clock, SystemClock
from mqlite.engine import doctor
from mqlite.engine.migrations import SCHEMA_VERSION
from mqlite.engine.steps import Operation, Pass
from mqlite.errors import Closed, InTransaction, InvalidArgument, Unavailable, WrongProcess
from mqlite.interrupts import InterruptibleEvent, Log
from mqlite.model import StoreStatus
from mqlite.observation.recorder import Recorder
from mqlite.observation.schema import Pool
from mqlite.observation.storage import Measured, MeasuredWaiter
from mqlite.stores.deadlines import Deadlines
from mqlite.stores.effects import Publisher
from mqlite.stores.holding import refuse_inside
from mqlite.stores.maintenance import Maintenance
from mqlite.stores.names import NameCache
from mqlite.stores.plans import Stop, drive
from mqlite.stores.sqlite import connection as connections, examination, ledger, probing
from mqlite.stores.sqlite.callers import same_file
from mqlite.stores.sqlite.committer import Committer, WouldWait
from mqlite.stores.sqlite.failures import refuse
from mqlite.stores.sqlite.foreign import ForeignCommits
from mqlite.stores.sqlite.forking import ForkGuard
from mqlite.stores.sqlite.housekeeping import Housekeeper
from mqlite.stores.sqlite.inode import InodeLock, mark_in_use
from mqlite.stores.sqlite.joined import AsyncSqliteJoined, SqliteJoined, join
from mqlite.stores.sqlite.location import parse_location
from mqlite.stores.sqlite.ownership import Ownership
from mqlite.stores.sqlite.preflight import check_file, check_library
from mqlite.stores.sqlite.presence import Presence
from mqlite.stores.sqlite.reader import Reader
from mqlite.stores.sqlite.reserve import Reserve
from mqlite.stores.sqlite.runner import SqliteRunner
from mqlite.stores.sqlite.transactions import SqliteTransaction, Transactions
from mqlite.stores.sqlite.watch import Watch
from mqlite.stores.sqlite.writer import Writer
from mqlite.stores.store import WAIT_S, HeldAsyncTransaction, Probe, parse_synchronous
from mqlite.stores.tickets import MAX_PENDING, MAX_PENDING_BYTES, Backlog, Waiter
from mqlite.stores.waiters import Waiters

T = TypeVar("T")

CLOSE_S: Final = 30.0

_CHECKPOINT: Final = "checkpoint"
_CHECKPOINT_EVERY_MS: Final = 1_000
_TRANSACTIONS_EVERY_MS: Final = 1_000
_RECLAIM_EVERY_MS: Final = 60_000
_RESERVE: Final = "reserve"
_RESERVE_EVERY_MS: Final = 1_000


class SqliteStore:
    """The `Store` on a SQLite file that it owns, or in memory; not to be shared between processes.

    Beyond what every store has: `presence`, whether the file is still there; `reserve`, the room
    that is kept for consumers; `deadlines`; `migrated`, what opening has changed in the schema;
    `events`, the listeners that are told of committed message events, on any thread: they must be
    quick and run no operation.
    """

    schema_version: Final = SCHEMA_VERSION
    sole_owner: Final = True
    merges: Final = False

    def __init__(
        self,
        database: str | os.PathLike[str],
        *,
        clock: Clock | None = None,
        synchronous: str = "NORMAL",
        logger: logging.Logger | None = None,
        max_pending: int = MAX_PENDING,
        max_pending_bytes: int = MAX_PENDING_BYTES,
    ) -> None:
        """Open a path, `file:` URI or `:memory:` and bring its schema up to date.

        With a `clock` no background thread runs: see `maintain`. At most `max_pending`
        operations, weighing `max_pending_bytes`, wait for the writer. Raises
        InvalidArgument, DatabaseLocked, SchemaMismatch, and Unavailable.
        """
        self.location = parse_location(database)
        synchronous = parse_synchronous(synchronous)
        check_library()
        self.clock: Clock = clock or SystemClock()
        self.closing = False
        self.waiters = Waiters(self.clock)
        self.deadlines = Deadlines()
        self.names = NameCache()
        self._logger = Log(logger or logging.getLogger("mqlite"))
        self.recorder = Recorder(self.clock.now, self._name_of, self._logger)
        self._meter = self.recorder.storage
        self._background = clock is None
        self._pid = forks.pid
        self._closing = threading.Lock()
        self._closed = False
        self._resources = ExitStack()
        with ExitStack() as undo:
            self._open(undo, synchronous, Backlog(max_pending, max_pending_bytes))
            self._resources = undo.pop_all()

    def _open(self, undo: ExitStack, synchronous: str, backlog: Backlog) -> None:
        path = self.location.path
        file: InodeLock | None = None
        if path is not None:
            ownership = Ownership(path)
            undo.callback(ownership.release)
            file = ownership.file
        self.reserve = Reserve(path)
        check_file(self.location)
        connection = connections.open_writer(self.location, synchronous)
        undo.callback(connection.close)
        try:
            self.migrated = connections.patiently(
                lambda: ledger.migrate(connection, self.clock.now())
            )
        except sqlite3.Error as error:
            refuse(error, str(self.location))
            raise
        if self.migrated and (had := self.migrated[0].version - 1):
            self._logger.warning(
                "%s was upgraded from migration %d to %d: earlier versions no longer open it",
                self.location,
                had,
                self.migrated[-1].version,
            )
        connections.end_waiting(connection)
        marks = {} if path is None else mark_in_use(path)
        for mark in marks.values():
            undo.callback(mark.release)
        self._connection = connection
        self.presence = Presence(path, file, marks.get("-shm"))
        self._pragmas = connections.settings(connection)
        publisher = Publisher(self.waiters, self.deadlines, self.recorder.effects, self._logger)
        self.events = publisher.listeners
        self._foreign = ForeignCommits(connection, self._logger)
        runner = SqliteRunner(connection.cursor(), self.clock, self.names, self.deadlines.earliest)
        self._committer = Committer(
            connection,
            runner,
            self.names,
            publisher,
            self._foreign,
            self.presence,
            self.reserve,
            self.clock,
        )
        self._committer.on_retry = self._meter.retried
        self._backlog = backlog
        quick = path is None or synchronous in ("OFF", "NORMAL")
        self._writer = Writer(self._committer, backlog, self._foreign, self._logger, quick=quick)
        undo.callback(backlog.close)  # which ends the writer's thread
        self._transactions = Transactions(
            self._committer, connection, self._writer, self._meter, self._logger
        )
        self._watch = Watch(
            self.presence,
            self._moved,
            self._foreign,
            self._committer,
            self._writer.exclusive,
            self._logger,
        )
        self._reader: Reader | None = None
        self._seeker: Reader | None = None
        self._house: Housekeeper | None = None
        if path is not None:
            second = connections.open_second(self.location)
            undo.callback(second.close)
            self._house = Housekeeper(
                path,
                connection,
                second,
                self._committer,
                self.presence,
                self.reserve,
                self._writer.exclusive,
            )
            self._committer.make_room = self._house.make_room
            undo.callback(self._house.leave)
            self._reader = self._open_reader(undo)
            self._seeker = self._open_reader(undo)
            readers = self._reader, self._seeker
            self._house.readers = readers
            guard = ForkGuard(
                path,
                (connection, second, *(reader.connection for reader in readers)),
                (self._writer.lock, *(reader.lock for reader in readers)),
            )
            undo.callback(guard.forget)
        self._maintenance = self._maintained_by(())
        self._watch.look()
        if self.reserve.was_left:
            self.reserve.keep()

    def _open_reader(self, undo: ExitStack) -> Reader:
        connection = connections.open_reader(self.location)
        undo.callback(connection.close)
        return Reader(connection, self.presence, self.clock)

    def run(
        self,
        operation: Operation[T],
        timeout: float = WAIT_S,
        abandoned: Callable[[T], object] | None = None,
    ) -> T:
        self.admit()
        deadline = monotonic() + timeout
        if operation.reads:
            with Measured(self._meter, operation):
                return (self._reader or self._writer).run(operation, deadline)
        started = perf_counter()  # `Measured` would be a twentieth of a send
        try:
            result = self._writer.run(operation, deadline, abandoned)
        except BaseException as error:
            self._meter.failed("write", operation.name, started, error)
            raise
        self._meter.succeeded("write", started)
        return result

    async def run_async(
        self,
        operation: Operation[T],
        timeout: float = WAIT_S,  # noqa: ASYNC109 - of the wait for its turn, not of the call
        abandoned: Callable[[T], object] | None = None,
    ) -> T:
        self.admit()
        deadline = monotonic() + timeout
        with Measured(self._meter, operation):
            if operation.reads and self._reader is not None:
                return await self._reader.run_async(operation, deadline)
            return await self._writer.run_async(operation, deadline, abandoned)

    def submit(self, operation: Operation[Any], waiter: Waiter, *, alone: bool = False) -> None:
        self.admit()
        if not (alone and self._answered_at_once(operation, waiter)):
            measured = MeasuredWaiter(self._meter, operation, waiter)
            self._writer.submit(operation, monotonic() + WAIT_S, measured)

    def _answered_at_once(self, operation: Operation[Any], waiter: Waiter) -> bool:
        started = perf_counter()
        try:
            result = self._writer.run_at_once(operation)
        except WouldWait:
            return False
        except BaseException as error:
            self._meter.failed("write", operation.name, started, error)
            waiter.set_exception(error)
        else:
            self._meter.succeeded("write", started)
            waiter.set_result(result)
        return True

    async def seek_async(self, operation: Operation[T]) -> T:
        self.admit()
        deadline = monotonic() + WAIT_S
        with Measured(self._meter, operation):
            if self._seeker is not None:
                return await self._seeker.seek(operation, deadline)
            return await self._writer.run_async(operation, deadline, None)

    def post(self, operation: Operation[Any], timeout: float = WAIT_S) -> None:
        with suppress(Closed):
            self._writer.post(operation, monotonic() + timeout)

    def begin(self, timeout: float = WAIT_S) -> SqliteTransaction:
        self.admit()
        return self._transactions.begin(monotonic() + timeout)

    async def begin_async(self, timeout: float = WAIT_S) -> HeldAsyncTransaction:  # noqa: ASYNC109
        self.admit()
        return await self._transactions.begin_async(monotonic() + timeout)

    def maintain_with(self, passes: Sequence[Pass]) -> None:
        self._maintenance = self._maintained_by(passes)
        if self._background:
            if self.reserve.in_use:
                self._maintenance.ask(_RESERVE)
            self._maintenance.start()
            if self._house is not None:
                self._committer.on_progress = self._look_at_log
                self._watch.start()

    def maintain(self) -> None:
        self.admit()
        self._watch.look()
        self._maintenance.run_all()

    def look(self) -> None:
        """Notice now what other connections have committed. Raises Unavailable."""
        self.admit()
        self._watch.look()

    def join(self, connection: Any) -> SqliteJoined | AsyncSqliteJoined:
        path = self.location.path
        if path is None:
            raise InvalidArgument("a queue in memory cannot be joined; use mq.transaction()")
        self._admit_joined()
        return join(
            connection,
            self.clock,
            partial(same_file, path=path),
            wrote=lambda _: self.expect(),
            admit=self._admit_joined,
        )

    def _admit_joined(self) -> None:
        self.admit()
        self.check_present()

    def expect(self) -> None:
        """Another connection has committed, or soon will: that is noticed within milliseconds."""
        self._watch.expect()

    def check_present(self) -> None:
        try:
            self.presence.check()
        except sqlite3.Error as error:
            refuse(error)

    def vacuum(self, *, full: bool = False) -> None:
        """Give free pages back to the disk; `full` rewrites the whole file, which nobody
        can write meanwhile. Nothing in memory. Raises Unavailable."""
        self.admit()
        if self._house is None:
            return
        if full:
            self._house.vacuum()
            self._pragmas = connections.settings(self._connection)
        else:
            drive(self._house.reclaim(), self._run_now, self.clock, Stop(InterruptibleEvent()))

    def examine(self) -> list[str]:
        self.admit()
        if self.location.path is None:
            return self.run(doctor.examine())
        try:
            return examination.examine(self.location)
        except Unavailable as error:
            if error.reason != "storage":
                raise
            return [str(error)]

    def repair(self) -> None:
        self.admit()
        if self.location.path is not None:
            examination.check_whole(self.location)
        self.run(doctor.repair())

    def _maintained_by(self, passes: Sequence[Pass]) -> Maintenance:
        own: list[Pass] = []
        if self._house is not None:
            own = [
                Pass("transactions", _TRANSACTIONS_EVERY_MS, self._transactions.report_long),
                Pass("reclaim", _RECLAIM_EVERY_MS, self._house.reclaim_if_due),
                Pass(_RESERVE, _RESERVE_EVERY_MS, self._house.keep_reserve),
                Pass(_CHECKPOINT, _CHECKPOINT_EVERY_MS, self._house.checkpoint_if_due),
            ]
        return Maintenance(
            (*passes, *own), self._run_now, self.clock, self.deadlines, self.recorder.maintenance
        )

    def _run_now(self, operation: Operation[T]) -> T:
        with Measured(self._meter, operation):
            return self._writer.run(operation, monotonic() + WAIT_S)

    def _look_at_log(self) -> None:
        if self._house is not None:
            self._house.watch_log()
            if self._house.pressing():
                self._maintenance.ask(_CHECKPOINT)

    def _moved(self) -> None:
        """The files are no longer where they were opened, or are back."""
        if not self.presence.lost:
            self._logger.warning("%s is back in its place, and in use again", self.location)
            return
        self._logger.error(
            "%s is not where it was opened: %s. Everything is refused until it is back, or the queue "
            "is opened anew; 'The database is gone' in docs/operations.md says how to go on",
            self.location,
            self.presence.lost,
        )
        self.waiters.wake()
        # What was acknowledged goes into the file, wherever that is; and a log must not lie
        # beside another file, to which SQLite would apply it.
        until = monotonic() + WAIT_S
        while self._house is not None and monotonic() < until:
            with self._writer.exclusive(until):
                if self._house.empty_log():
                    return
            time.sleep(connections.SLICE_S)

    def status(self, queues: int = 0, subscriptions: int = 0) -> StoreStatus:
        self.admit()
        probe = self.probe()
        return StoreStatus(
            backend=self.location.backend,
            location=str(self.location),
            schema_version=self.schema_version,
            ping_ms=-1 if probe.ping_s is None else round(probe.ping_s * 1000),
            db_size_bytes=probe.file_bytes or 0,
            queues=queues,
            subscriptions=subscriptions,
            wal_size_bytes=probe.log_bytes or 0,
            free_pages=probe.free_pages or 0,
            sqlite_version=sqlite3.sqlite_version,
            pragmas=self._pragmas,
            warnings=self._warnings(probe),
        )

    def probe(self) -> Probe:
        return probing.probe(
            self._look, self.location.path, self.presence, self.reserve, self._house, self._meter
        )

    def pool(self) -> Pool:
        readers = [each for each in (self._reader, self._seeker) if each is not None]
        return probing.pool(self._backlog, self._writer, readers, self._house)

    def _name_of(self, queue_id: int) -> str | None:
        queue = self.names.known_queue(queue_id)
        return None if queue is None else queue.name

    def _look(self, question: Callable[[sqlite3.Connection], T]) -> T:
        deadline = monotonic() + probing.PROBE_WAIT_S
        if self._reader is not None:
            return self._reader.look(question, deadline)
        with self._writer.exclusive(deadline):
            return question(self._connection)

    def _warnings(self, probe: Probe) -> list[str]:
        found = []
        free = (probe.free_pages or 0) * int(self._pragmas["page_size"])
        if free >= connections.KEPT_BYTES and not self._pragmas["auto_vacuum"]:
            found.append(
                f"{free // 2**20} MiB of the file are free, and kept: it had tables before this queue. "
                "'mqlite vacuum --full' gives them to the disk, and from then on that happens by itself"
            )
        if self.presence.lost:
            found.append(f"{self.location} is not where it was opened: {self.presence.lost}")
        if self.reserve.in_use:
            found.append("the disk is full: sends are refused, and the room left is for consumers")
        if self.reserve.problem:
            found.append(f"no room is kept on the disk for consumers: {self.reserve.problem}")
        transaction = self._transactions.current
        if transaction is not None and transaction.is_long:
            found.append(
                f"a transaction has been open for {transaction.held_s:.1f} s; nothing else can be "
                "written"
            )
        if self._foreign.endangered:
            found.append(connections.LOG_RESET_WARNING)
        return found

    def close(self, timeout: float = CLOSE_S) -> None:
        """Refuse new work, wake who waits, finish what was admitted, release the file.

        Raises InTransaction where the calling context has a transaction open, or another
        keeps one open beyond `timeout` seconds: then nothing is released, and close() can
        be called again.
        """
        if forks.pid != self._pid:
            raise WrongProcess
        refuse_inside(self._transactions.current)
        self.closing = True
        self.waiters.close()
        with self._closing:
            if self._closed:
                return
            self._maintenance.stop()
            self._watch.stop()
            for reader in (self._reader, self._seeker):
                if reader is not None:
                    reader.finish()
            if not self._writer.finish(timeout):
                raise InTransaction(
                    f"a transaction has kept this queue from closing for {timeout:g} s"
                )
            self._transactions.shutdown()
            self._closed = True
            self._resources.close()

    def admit(self) -> None:
        if self.closing:
            raise Closed
        if forks.pid != self._pid:
            raise WrongProcess
        if self._transactions.current is not None:
            refuse_inside(self._transactions.current)
