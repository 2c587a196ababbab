"""The connections that transactions share."""

from __future__ import annotations

import queue
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from time import monotonic
from typing import Final

import psycopg
from psycopg.errors import ReadOnlySqlTransaction
from psycopg.pq import TransactionStatus

from mqlite.errors import Unavailable
from mqlite.stores.postgres.connections import Connection

_IDLE_S: Final = 600.0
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
        self._enter(timeout)
        try:
            while self._idle:
                with suppress(IndexError):  # somebody else was quicker
                    connection = self._idle.pop()[1]
                    if _alive(connection):
                        return connection
            connection = self._connect(deadline - monotonic())
            connection.add_notify_handler(_ignore)  # else psycopg keeps what a pooler passes on
            return connection
        except BaseException:
            self._permits.put(None)
            raise

    def _enter(self, timeout: float) -> None:
        with suppress(queue.Empty):
            return self._permits.get(block=False)
        asked = monotonic()
        try:
            self._permits.get(timeout=max(0.0, timeout))
        except queue.Empty:
            raise Unavailable(
                "no connection to the database came free in time",
                reason="overloaded",
                retry_after=1,
            ) from None
        finally:
            with self._counting:
                self.waits += 1
                self.waited_s += monotonic() - asked

    def putconn(self, connection: Connection) -> None:
        """Give it back; what is open on it is rolled back."""
        now = monotonic()
        try:
            if connection.info.transaction_status != TransactionStatus.IDLE:
                with suppress(psycopg.Error):
                    connection.rollback()
            # Lost, or interrupted: then a command is still in progress.
            if connection.info.transaction_status != TransactionStatus.IDLE or self._closed:
                connection.close()
            else:
                self._idle.append((now, connection))
            while self._idle and self._idle[0][0] < now - _IDLE_S:
                with suppress(IndexError):
                    self._idle.popleft()[1].close()
        finally:
            self._permits.put(None)

    @contextmanager
    def connection(self, timeout: float) -> Iterator[Connection]:
        """`getconn`, and `putconn` at the end."""
        connection = self.getconn(timeout)
        try:
            yield connection
        except ReadOnlySqlTransaction:
            connection.close()  # it leads to what was the primary
            raise
        finally:
            self.putconn(connection)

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
    with suppress(psycopg.Error):
        connection.pgconn.consume_input()  # the server's last words
        connection.pgconn.consume_input()  # their end
        return True
    connection.close()
    return False
