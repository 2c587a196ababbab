"""Writing to a file that another process owns: transactions on connections of their own, and those that
callers have open. The owner hears of their commits, and tells what they have done."""

from __future__ import annotations

import logging
import sqlite3
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any, Final, TypeVar
from weakref import ref

from mqlite import forks
from mqlite.clock import Clock
from mqlite.engine.steps import Operation
from mqlite.errors import Closed, TransactionClosed, Unavailable
from mqlite.interrupts import Log, pass_over
from mqlite.stores.holding import refuse_inside
from mqlite.stores.names import NoNames
from mqlite.stores.sqlite.callers import Caller, same_file
from mqlite.stores.sqlite.committer import RETRY_S, locked
from mqlite.stores.sqlite.connection import open_beside
from mqlite.stores.sqlite.failures import is_busy, refuse
from mqlite.stores.sqlite.forking import ForkGuard
from mqlite.stores.sqlite.inode import Identity, identity
from mqlite.stores.sqlite.joined import AsyncSqliteJoined, SqliteJoined, check_schema, join
from mqlite.stores.sqlite.location import SqliteLocation
from mqlite.stores.sqlite.transactions import HeldSqlite
from mqlite.stores.store import WAIT_S, HeldAsyncTransaction

T = TypeVar("T")

_MOST_IDLE: Final = 4


class SqliteBeside:
    """A `Transactional` store on a file that another process owns."""

    names: Final = NoNames()

    def __init__(
        self,
        location: SqliteLocation,
        clock: Clock,
        synchronous: str,
        logger: logging.Logger,
        knock: Callable[[], None],
    ) -> None:
        """`knock` tells the owner that something is committed, or soon will be."""
        self.clock = clock
        self.closing = False
        self._location = location
        self._synchronous = synchronous
        self._logger = Log(logger)
        self._knock = knock
        self._latest: Callable[[], TransactionBeside | None] = lambda: None
        """No other can be open: each has the lock of the file."""
        self._idle: list[_Connection] = []
        """Kept for reuse: opening a connection takes longer than a transaction."""

    def refuse_inside(self) -> None:
        """Raises InTransaction where the calling context has one of these transactions open."""
        refuse_inside(self._latest())

    def _admit(self) -> None:
        if self.closing:
            raise Closed
        self.refuse_inside()

    def begin(self) -> TransactionBeside:
        self._admit()
        return self._begin(for_context=True)

    async def begin_async(self) -> HeldAsyncTransaction:
        self._admit()
        # A thread for each: one that waits for the file must not keep the other from its end.
        executor = ThreadPoolExecutor(1, thread_name_prefix="mqlite-transaction")
        held = await HeldAsyncTransaction.begun(executor, self._begin)
        held.transaction.belongs_to_context()
        return held

    def close(self) -> None:
        """Refuse new work. What is open goes on to its end."""
        self.closing = True
        while self._idle:
            self._idle.pop().close()

    def _begin(self, *, for_context: bool = False) -> TransactionBeside:
        transaction = TransactionBeside(
            self._connect(), self.clock, self._logger, self._knock, self._keep
        )
        try:
            transaction.begin(monotonic() + WAIT_S)
            self._latest = ref(transaction)
            if for_context:
                transaction.belongs_to_context()
        except BaseException:
            transaction.give_back()  # first, in one call: it keeps every process from writing
            transaction.rollback()
            raise
        return transaction

    def _connect(self) -> _Connection:
        assert self._location.path is not None
        try:
            file = identity(self._location.path)
            while self._idle:
                kept = self._idle.pop()
                if kept.file == file:
                    return kept
                kept.close()
            own = open_beside(self._location, self._synchronous)
            return _Connection(self._location.path, file, own)
        except OSError as error:
            pass_over(error)
            raise Unavailable(
                f"{self._location} is gone ({error})", reason="database_gone"
            ) from error
        except sqlite3.Error as error:
            refuse(error, str(self._location))
            raise

    def _keep(self, connection: _Connection) -> None:
        if self.closing or len(self._idle) >= _MOST_IDLE:
            connection.close()
        else:
            self._idle.append(connection)

    def join(self, connection: Any) -> SqliteJoined | AsyncSqliteJoined:
        assert self._location.path is not None
        self._admit()
        look = partial(same_file, path=self._location.path)
        return join(connection, self.clock, look, wrote=lambda _: self._knock(), admit=self._admit)


class _Connection:
    """One of our own. `used` is locked while a transaction is open on it."""

    def __init__(self, path: Path, file: Identity, inner: sqlite3.Connection) -> None:
        self.file = file
        self.inner = inner
        self.process = forks.pid
        self.used = threading.Lock()
        self._guard = ForkGuard(path, (inner,), (self.used,))

    def close(self) -> None:
        self._guard.forget()
        self.inner.close()


class TransactionBeside(HeldSqlite):
    """A `HeldTransaction` on a connection of its own, with which `leave` is called when nobody refers to
    this any more. What operations have to tell is written down in it, as in a caller's."""

    def __init__(
        self,
        connection: _Connection,
        clock: Clock,
        logger: logging.Logger,
        knock: Callable[[], None],
        leave: Callable[[_Connection], None],
    ) -> None:
        super().__init__(connection.inner, logger)
        self.give_back: Callable[[], None] = connection.inner.rollback
        self._own = connection
        self._caller = Caller(connection.inner, "sqlite3")
        self._joined = SqliteJoined(self._caller, clock)
        self._knock = knock
        self._leave = leave
        self._ended = False

    def __del__(self) -> None:
        # An interrupt may have cut `__init__` short.
        if hasattr(self, "_leave") and forks.pid == self._own.process:
            self.give_back()
            self._free()
            self._leave(self._own)

    def begin(self, deadline: float) -> None:
        """Wait for the file until the `deadline` (monotonic). Raises Unavailable, SchemaMismatch."""
        self._own.used.acquire()
        while True:
            try:
                self.connection.execute("BEGIN IMMEDIATE")
                break
            except sqlite3.Error as error:
                if not is_busy(error):
                    refuse(error)
                    raise
                if monotonic() >= deadline:
                    raise locked() from error
            time.sleep(RETRY_S)
        check_schema(self._caller)

    @property
    def open(self) -> bool:
        return not self._ended and self.connection.in_transaction

    def run(self, operation: Operation[T]) -> T:
        self.check()
        return self._joined.run(operation)

    def commit(self) -> None:
        self._close_cursors()
        self.check()
        self._end()
        try:
            self.connection.execute("COMMIT")
        except sqlite3.Error as error:
            self.rollback()
            refuse(error)
            raise
        self._free()
        self._knock()

    def rollback(self) -> None:
        try:
            self._close_cursors()
            self._end()
        finally:
            self.give_back()
            self._free()

    def _free(self) -> None:
        if self._own.used.locked():
            self._own.used.release()

    def _end(self) -> None:
        self.report_long()
        self._ended = True

    def check(self) -> None:
        if self._ended:
            raise TransactionClosed("this transaction has been committed or rolled back")
        if not self.connection.in_transaction:
            self._end()
            raise TransactionClosed("an SQL statement or an error ended this transaction")
