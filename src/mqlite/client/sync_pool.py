"""The sync client's pool of keep-alive connections to one broker.

The pool never retries a failed attempt; the pool's caller decides whether to make another.

The pool must cope with three events:

- An interrupt, such as KeyboardInterrupt, can end an attempt at any line. `close` waits for the
  running attempts, so an interrupted attempt must still be marked as ended.
- After a fork, the child must not use the parent's connections and locks.
- After the gevent library has monkey-patched `socket` and `threading`, the existing connections
  and locks would block all of gevent's greenlets.

In the last two cases, the pool drops its connections and creates new locks.
"""

from __future__ import annotations

import socket
import threading
from contextlib import suppress
from typing import Final
from weakref import WeakSet

from mqlite.client.retries import AbortedByClose, Attempt, client_closed_error
from mqlite.client.target import ClientConfig
from mqlite.errors import Closed
from mqlite.runtime import forks
from mqlite.runtime.interrupts import InterruptibleEvent
from mqlite.runtime.locks import new_lock
from mqlite.transport.http import (
    AttemptResult,
    HttpClientConnection,
    IdleConnections,
    RequestNotSent,
    Response,
    describe_network_error,
    is_signal_timeout,
)

_HTTP_CONTENT_TOO_LARGE: Final = 413


class BrokerConnectionPool:
    """A thread-safe pool of connections to one broker. Each attempt has a connection to itself."""

    def __init__(self, config: ClientConfig) -> None:
        # If the process has forked or been monkey-patched, reset the existing pools first.
        forks.reset_if_forked_and_get_pid()
        self._config = config
        self._origin = config.build_origin()
        self._reset(closed=False)
        _all_pools.add(self)

    def _reset(self, *, closed: bool) -> None:
        self._closed = InterruptibleEvent()
        if closed:
            self._closed.set()
        self._idle = IdleConnections()
        self._running_attempts: set[_RunningAttempt] = set()
        self._lock = new_lock()

    def send_attempt(self, attempt: Attempt) -> AttemptResult:
        """Sends one attempt and returns its outcome. Raises Closed if the client is closed, or if
        `close` aborts the attempt."""
        forks.reset_if_forked_and_get_pid()
        running = _RunningAttempt(attempt.aborted_on_close)
        outcome: AttemptResult | None = None
        try:
            connection = self._take_connection(running)
            send_failure = self._try_to_send(connection, attempt)
            outcome = send_failure or connection.read_response()
        finally:
            # `close` waits for this lock. Release the lock first, because an interrupt could stop
            # the following lines from running.
            running.in_progress_lock.release()
            self._running_attempts.discard(running)
            self._return_connection(running.connection, usable=isinstance(outcome, Response))
        if attempt.aborted_on_close and self._closed.is_set() and not isinstance(outcome, Response):
            # `close` shuts down the socket of such an attempt, so this is no network failure.
            raise AbortedByClose("this client is closed")
        return outcome

    def send_undo(self, attempt: Attempt) -> None:
        """Sends an attempt that undoes an interrupted receive, and ignores the outcome.

        The broker may already have handed out messages for that receive. The attempt asks the
        broker to put those messages back in their queue. This method opens a new connection, so it
        works even after `close`.
        """
        connection = HttpClientConnection(self._origin)
        connection.timeout = attempt.timeout_s
        try:
            connection.connect()
            self._connect_and_send(connection, attempt)
            connection.read_response()
        except OSError:
            return
        finally:
            connection.close()

    def sleep_unless_closed(self, seconds: float) -> Closed | None:
        """Sleeps before a retry, and returns None.

        If the client is closed during the sleep, this method wakes early and returns a Closed
        error. It does not raise the error, because the caller may have a more specific error.
        """
        return client_closed_error() if self._closed.wait(seconds) else None

    def close(self) -> None:
        """Closes the pool, so that it refuses new attempts.

        Running attempts that wait for messages or renew leases are aborted. This method then waits
        until the attempts of all other threads have ended.
        """
        forks.reset_if_forked_and_get_pid()
        with self._lock:
            self._closed.set()
            self._idle.close()
            running_attempts = self._running_attempts.copy()
        for running in running_attempts:
            if running.aborted_on_close and running.connection is not None:
                _shut_down_socket(running.connection)
        this_thread_id = threading.get_ident()
        for running in running_attempts:
            # A signal handler may have called `close` in the middle of this thread's own attempt.
            # Skip that attempt, because waiting for it would deadlock.
            if running.thread_id == this_thread_id and running.in_progress_lock.locked():
                continue
            with running.in_progress_lock:  # Wait for the attempt to end.
                pass
            if running.connection is not None:
                running.connection.close()  # An interrupt may have left it open.

    def drop_inherited_state(self) -> None:
        """Drops the connections and locks from before a fork or gevent's monkey patching."""
        idle, running_attempts = self._idle, self._running_attempts
        self._reset(closed=self._closed.is_set())
        idle.close()
        for running in running_attempts:
            if running.connection is not None:
                running.connection.close()

    def reset_for_gevent(self) -> None:
        """Resets the pool after gevent's monkey patching. This includes rebuilding `_origin` (the
        broker's address and TLS context), because the old context would create blocking sockets."""
        self._origin = self._config.build_origin()
        self.drop_inherited_state()

    def _take_connection(self, running: _RunningAttempt) -> HttpClientConnection:
        """Registers the attempt, and returns an idle connection or a new, unconnected one."""
        with self._lock:
            if self._closed.is_set():
                raise client_closed_error()
            self._running_attempts.add(running)
            running.connection = self._idle.take() or HttpClientConnection(self._origin)
            return running.connection

    def _try_to_send(
        self, connection: HttpClientConnection, attempt: Attempt
    ) -> AttemptResult | None:
        """Sends the request, and returns None if that succeeds.

        If sending fails, this method normally returns `RequestNotSent`, because the broker cannot
        act on an incomplete request. If the request was rejected as too large, it returns that
        response instead.
        """
        try:
            self._connect_and_send(connection, attempt)
        except OSError as error:
            if is_signal_timeout(error):
                raise  # The application's signal handler raised this error, not the socket.
            return self._read_early_rejection(connection, error) or RequestNotSent(
                describe_network_error(error)
            )
        return None

    def _connect_and_send(self, connection: HttpClientConnection, attempt: Attempt) -> None:
        if connection.sock is None:
            connection.timeout = self._config.connect_seconds
            connection.connect()
        assert connection.sock is not None
        if attempt.aborted_on_close and self._closed.is_set():
            # `close` aborts an attempt by shutting its socket. If `close` ran before the socket
            # existed, the attempt has to abort itself.
            raise client_closed_error()
        # Setting the timeout costs a system call, so set it only if it has changed.
        if connection.sock.gettimeout() != attempt.timeout_s:
            connection.sock.settimeout(attempt.timeout_s)
        connection.send_request(attempt.path, attempt.body)

    def _read_early_rejection(
        self, connection: HttpClientConnection, error: Exception
    ) -> AttemptResult | None:
        """Returns a 413 response that arrived before the request was fully sent, if there is one. A
        proxy may reject a large request that way."""
        if not isinstance(error, BrokenPipeError | ConnectionResetError) or connection.sock is None:
            return None
        response = connection.read_response()
        if isinstance(response, Response) and response.status == _HTTP_CONTENT_TOO_LARGE:
            return response
        return None

    def _return_connection(self, connection: HttpClientConnection | None, *, usable: bool) -> None:
        if connection is None:
            return
        with self._lock:
            keep = usable and not self._closed.is_set()
            if keep:
                self._idle.put(connection)
        if not keep:
            connection.close()


class _RunningAttempt:
    """What `close` needs in order to abort an attempt, or to wait for it."""

    def __init__(self, aborted_on_close: bool) -> None:
        self.connection: HttpClientConnection | None = None
        self.aborted_on_close = aborted_on_close
        """Whether `close` should abort the attempt, instead of letting it finish."""
        self.thread_id = threading.get_ident()
        self.in_progress_lock = new_lock()
        """Held until the attempt ends."""
        self.in_progress_lock.acquire()


def _shut_down_socket(connection: HttpClientConnection) -> None:
    """Wakes the thread that is blocked on the connection's socket."""
    if (sock := connection.sock) is not None:
        with suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)


_all_pools: WeakSet[BrokerConnectionPool] = WeakSet()


def _reset_all_after_fork() -> None:
    for pool in list(_all_pools):
        pool.drop_inherited_state()


def _reset_all_for_gevent() -> None:
    for pool in list(_all_pools):
        pool.reset_for_gevent()


forks.on_fork(_reset_all_after_fork)
forks.after_gevent_patch(_reset_all_for_gevent)
