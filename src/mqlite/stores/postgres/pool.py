"""A pool of PostgreSQL connections that does not leak a connection when a signal handler raises.

A signal handler, such as the handler for Ctrl-C, can raise between any two Python instructions. In
`x = take(a, b)`, the exception could come after `take` returns but before `x` is assigned. The
cleanup code would then not know that something was taken from the pool.

A handler does not run in the middle of C code. So where `take` is a C function, this module writes:

    held.extend(map(take, (a,), (b,)))  # means `held.append(take(a, b))`

`map` calls `take`, and `extend` stores the result, with no Python instruction in between. The list
`held` belongs to the function with the cleanup code, which gives back whatever the list contains.
"""

from __future__ import annotations

import queue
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
from mqlite.runtime.locks import new_lock
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.failures import is_connection_limit, is_connection_lost

T = TypeVar("T")

_MAX_IDLE_S: Final = 10.0
"""A connection that has been idle for this long is closed."""
_SCARCE_FOR_S: Final = 10.0
"""For this long after the server has refused a connection for its limit, the pool keeps only one
idle connection, because other processes may have none."""

_PoolEntry = tuple[float, Connection]
"""A connection with the monotonic time of its last use. The two constants below are its indexes."""
_LAST_USED_AT: Final = 0
_CONNECTION: Final = 1


class ConnectionPool:
    """A pool of up to `size` connections.

    To enforce that limit, the pool has `size` *permits*, and a caller must take a permit before it
    gets a connection. If no connection is idle, the caller's own thread opens a new connection, so
    a failure to connect is raised to that caller.
    """

    def __init__(self, connect: Callable[[float], Connection], size: int) -> None:
        self.size = size
        self.wait_count = 0
        """How often a caller has had to wait, because all connections were in use."""
        self.waited_s = 0.0
        """The total time of those waits."""
        self._connect = connect
        self._closed = False
        self._scarce_until = float("-inf")
        self._statistics_lock = new_lock()
        self._idle: deque[_PoolEntry] = deque()
        """The idle connections, oldest first."""
        self._permits: queue.SimpleQueue[None] = queue.SimpleQueue()
        """The free permits. Each is represented by None."""
        for _ in range(size):
            self._permits.put(None)

    @property
    def idle_count(self) -> int:
        return len(self._idle)

    @property
    def in_use_count(self) -> int:
        return self.size - self._permits.qsize()

    def add(self, connection: Connection) -> None:
        """Takes over an idle connection that the pool has not opened."""
        connection.add_notify_handler(_ignore_notification)
        self._idle.append((monotonic(), connection))

    def getconn(self, timeout: float) -> Connection:
        """Checks out a connection, which the caller must return with `putconn`. Raises Unavailable
        if no connection becomes free in time, and psycopg's OperationalError if connecting
        fails."""
        deadline = monotonic() + timeout
        held_entries: list[_PoolEntry] = []
        held_permits: list[None] = []
        try:
            self._acquire_permit(held_permits, timeout)
            return self._take_connection(held_entries, deadline)
        except BaseException:
            if held_permits:
                self._permits.put(None)
            raise

    def putconn(self, connection: Connection) -> None:
        """Returns the connection to the pool, rolling back any open transaction."""
        try:
            put_back = self._prepare_put_back(connection)
            if put_back is not None:
                put_back()
            else:
                connection.close()
        finally:
            self._permits.put(None)

    def run(self, work: Callable[[Connection], T], timeout: float) -> T:
        """Calls `work` with a connection. If a signal handler raises before the connection is known
        to be reusable, the connection is closed, which ends its transaction. Raises the same errors
        as `getconn`."""
        deadline = monotonic() + timeout
        held_entries: list[_PoolEntry] = []
        held_permits: list[None] = []
        put_back = None  # set only once the connection is known to be reusable
        try:
            self._acquire_permit(held_permits, timeout)
            connection = self._take_connection(held_entries, deadline)
            try:
                result = work(connection)
            except (MqliteError, psycopg.Error) as error:
                # After a failover, the old server may have become read-only. Do not reuse a
                # connection to such a server.
                if not (isinstance(error, ReadOnlySqlTransaction) or is_connection_lost(error)):
                    put_back = self._prepare_put_back(connection)
                raise
            put_back = self._prepare_put_back(connection)
            return result
        finally:
            try:
                if put_back is not None:
                    put_back()
                elif held_entries:
                    # Close the connection. Any earlier entries were dead, and are already closed.
                    held_entries[-1][_CONNECTION].pgconn.finish()
            finally:
                if held_permits:
                    self._permits.put(None)

    def _acquire_permit(self, held_permits: list[None], timeout: float) -> None:
        """Moves a permit into `held_permits`. Raises Unavailable if none is free within
        `timeout`."""
        try:
            held_permits.extend(map(self._permits.get, (False,)))  # `get(block=False)`
            return
        except queue.Empty:
            wait_started_at = monotonic()
        try:
            # `get(block=True, timeout=timeout)`
            held_permits.extend(map(self._permits.get, (True,), (max(0.0, timeout),)))
        except queue.Empty:
            raise exhausted_pool_error() from None
        finally:
            with self._statistics_lock:
                self.wait_count += 1
                self.waited_s += monotonic() - wait_started_at

    def _take_connection(self, held_entries: list[_PoolEntry], deadline: float) -> Connection:
        """Returns the most recently used idle connection, or a new one. Also appends it to
        `held_entries`, so that the caller can close it if a signal handler raises."""
        while self._idle:
            try:
                held_entries.extend(map(deque.pop, (self._idle,)))  # `self._idle.pop()`
            except IndexError:  # another thread took the last one
                break
            if _is_alive(held_entries[-1][_CONNECTION]):
                return held_entries[-1][_CONNECTION]
        try:
            connection = self._connect(deadline - monotonic())
        except psycopg.OperationalError as error:
            if is_connection_limit(error):
                self._scarce_until = monotonic() + _SCARCE_FOR_S
                self.close_idle()
            raise
        held_entries.append((0, connection))  # the time of the last use is not needed here
        # A proxy such as PgBouncer can pass on NOTIFY messages that this connection never asked
        # for. Discard them, because psycopg would otherwise keep them in memory.
        connection.add_notify_handler(_ignore_notification)
        return connection

    def _prepare_put_back(self, connection: Connection) -> Callable[[], None] | None:
        """Closes expired idle connections, and rolls back any open transaction on this one.

        Returns a function that puts the connection back into the pool, or None if the connection is
        unusable or spare. That function is C code, so a signal handler cannot stop it halfway.
        """
        now = monotonic()
        self.close_idle()
        connection.is_patient = False
        if connection.pgconn.transaction_status != TransactionStatus.IDLE:
            with suppress(psycopg.Error):
                connection.rollback()
        # If the status is still not IDLE, the connection is broken or in the middle of a command.
        if connection.pgconn.transaction_status != TransactionStatus.IDLE or self._closed:
            return None
        if self._idle and now < self._scarce_until:
            return None
        return partial(self._idle.append, (now, connection))

    def close_idle(self) -> None:
        """Closes the connections that have been idle for too long, or that others may need."""
        now = monotonic()
        cutoff, max_idle = now - _MAX_IDLE_S, 1 if now < self._scarce_until else self.size
        with suppress(IndexError):
            while self._idle and (
                len(self._idle) > max_idle or self._idle[0][_LAST_USED_AT] < cutoff
            ):
                self._idle.popleft()[_CONNECTION].close()

    def close(self) -> None:
        """Closes the idle connections now, and the others when they are returned."""
        self._closed = True
        with suppress(IndexError):
            while True:
                self._idle.popleft()[_CONNECTION].close()


def exhausted_pool_error() -> Unavailable:
    return Unavailable(
        "timed out waiting for a free connection to the database; end transactions sooner, or"
        " enlarge the pool with connections= in the URL",
        reason="overloaded",
        retry_after=1,
    )


def _ignore_notification(notification: psycopg.Notify) -> None:
    pass


def _is_alive(connection: Connection) -> bool:
    """Whether the connection is still open, as far as that can be seen without a round trip.
    Closes a connection that is dead."""
    if connection.is_suspect:
        connection.close()
        return False
    try:
        connection.pgconn.consume_input()  # reads the server's final error message, if any
        connection.pgconn.consume_input()  # reads the end of the stream, and raises
    except psycopg.Error:
        connection.close()
        return False
    return True
