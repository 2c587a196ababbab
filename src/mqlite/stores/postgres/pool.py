"""The connections that transactions share."""

from __future__ import annotations

import queue
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Final, TypeVar

import psycopg
from psycopg.errors import ReadOnlySqlTransaction
from psycopg.pq import TransactionStatus

from mqlite.errors import MqliteError, Unavailable
from mqlite.stores.postgres.connections import Connection

T = TypeVar("T")

_IDLE_S: Final = 10.0
"""A connection that nobody has needed for so long is closed."""


class ConnectionPool:
    """Up to `size` connections for transactions. Whoever needs one that is not there makes it, and
    is told why that fails. What the server has closed meanwhile is not given out."""

    def __init__(self, connect: Callable[[float], Connection], size: int) -> None:
        self.size = size
        self.waits = 0
        self.waited_s = 0.0
        """How often, and how long, somebody has waited because all were in use."""
        self._connect = connect
        self._closed = False
        self._counting = threading.Lock()
        self._idle: deque[tuple[float, Connection]] = deque()
        self._permits: queue.SimpleQueue[None] = queue.SimpleQueue()
        for _ in range(size):
            self._permits.put(None)

    @property
    def idle(self) -> int:
        """How many connections nobody uses."""
        return len(self._idle)

    @property
    def in_use(self) -> int:
        return self.size - self._permits.qsize()

    def getconn(self, timeout: float) -> Connection:
        """A connection for the caller alone, until `putconn`. Raises Unavailable where none comes
        free in time, and the driver's OperationalError."""
        deadline = monotonic() + timeout
        taken: list[tuple[float, Connection]] = []
        permit: list[None] = []
        try:
            self._enter(permit, timeout)
            return self._take(taken, deadline)
        except BaseException:
            if permit:
                self._permits.put(None)
            raise

    def run(self, work: Callable[[Connection], T], timeout: float) -> T:
        """Call `work` with a connection. A signal handler may raise at any point: the connection is
        then closed, which ends its transaction. Raises as `getconn`."""
        deadline = monotonic() + timeout
        taken: list[tuple[float, Connection]] = []
        permit: list[None] = []
        keep = None
        try:
            self._enter(permit, timeout)
            connection = self._take(taken, deadline)
            try:
                result = work(connection)
            except (MqliteError, psycopg.Error) as error:
                if not isinstance(error, ReadOnlySqlTransaction):  # it leads to a former primary
                    keep = self._keeper(connection)
                raise
            keep = self._keeper(connection)
            return result
        finally:
            try:
                if keep is not None:
                    keep()
                elif taken:
                    taken[-1][1].pgconn.finish()
            finally:
                if permit:
                    self._permits.put(None)

    def _enter(self, permit: list[None], timeout: float) -> None:
        """Move a permit to the list, by one call into C, so that an interrupt cannot lose it."""
        try:
            return permit.extend(map(self._permits.get, (False,)))
        except queue.Empty:
            asked = monotonic()
        try:
            permit.extend(map(self._permits.get, (True,), (max(0.0, timeout),)))
        except queue.Empty:
            raise Unavailable(
                "timed out waiting for a free connection to the database",
                reason="overloaded",
                retry_after=1,
            ) from None
        finally:
            with self._counting:
                self.waits += 1
                self.waited_s += monotonic() - asked

    def _take(self, taken: list[tuple[float, Connection]], deadline: float) -> Connection:
        """An idle connection or a new one, which is also the last in `taken`."""
        while self._idle:
            try:
                taken.extend(map(deque.pop, (self._idle,)))
            except IndexError:  # somebody else was quicker
                break
            if _alive(taken[-1][1]):
                return taken[-1][1]
        connection = self._connect(deadline - monotonic())
        taken.append((0, connection))
        connection.add_notify_handler(_ignore)  # else psycopg keeps what a pooler passes on
        return connection

    def _keeper(self, connection: Connection) -> Callable[[], None] | None:
        """Roll back what is open. Returns the C call that makes the connection idle, if it is usable."""
        now = monotonic()
        # Where one has gone silent the others probably have, and each would take as long to show it.
        oldest = now if getattr(connection, "went_silent", False) else now - _IDLE_S
        with suppress(IndexError):
            while self._idle and self._idle[0][0] < oldest:
                self._idle.popleft()[1].close()
        if connection.pgconn.transaction_status != TransactionStatus.IDLE:
            with suppress(psycopg.Error):
                connection.rollback()
        # Lost, or interrupted: then a command is still in progress.
        if connection.pgconn.transaction_status != TransactionStatus.IDLE or self._closed:
            return None
        return partial(self._idle.append, (now, connection))

    def putconn(self, connection: Connection) -> None:
        """Give it back; what is open on it is rolled back."""
        try:
            (self._keeper(connection) or connection.close)()
        finally:
            self._permits.put(None)

    def close(self) -> None:
        """Close what nobody uses, and the others when they come back."""
        self._closed = True
        with suppress(IndexError):
            while True:
                self._idle.popleft()[1].close()


def _ignore(heard: psycopg.Notify) -> None:
    pass


def _alive(connection: Connection) -> bool:
    """Whether the server has not closed it, as far as can be known without asking."""
    try:
        connection.pgconn.consume_input()  # the server's last words
        connection.pgconn.consume_input()  # their end
    except psycopg.Error:
        connection.close()
        return False
    return True
