"""`Client`, the sync HTTP client of a broker. It keeps connections alive, and uses each for one
request at a time.

Terms:

- A call is one request of the application. `retries.plan_attempts` runs it as one or more attempts (HTTP
  requests).
- An attempt is `interruptible` if closing the client aborts it, as it does long polls and lease
  renewals.
- An interrupt is something else: an exception from a signal handler, such as KeyboardInterrupt.
"""

from __future__ import annotations

import _thread
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Self, TypeVar, Unpack, cast
from weakref import WeakSet

from mqlite.client.call import ClientCall
from mqlite.client.retries import (
    AbortedByClose,
    Attempt,
    cleanup_attempt,
    client_closed_error,
    is_result_lost,
    plan_attempts,
)
from mqlite.client.target import BaseBrokerClient, ClientConfig, ClientOptions
from mqlite.clock import Clock
from mqlite.errors import Closed
from mqlite.queue import MQ
from mqlite.requests.base import Request
from mqlite.runtime import forks
from mqlite.runtime.interrupts import InterruptibleEvent, ThreadCall, run_in_new_thread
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
from mqlite.wire.responses import BrokerStatus

T = TypeVar("T")
R = TypeVar("R")


class Client(BaseBrokerClient, MQ):
    """The operations of `MQ` on a running broker, for sync callers; see `connect`.

    Share it between threads. Besides the errors of `MQ`, calls raise Unavailable if the broker
    cannot be reached and nothing was done, OutcomeUnknown if a response is lost, Unsupported if the
    broker lacks the operation, Unauthenticated and PermissionDenied. After a fork the child opens
    its own connections.
    """

    def __init__(self, endpoint: str, *, token: str = "", **options: Unpack[ClientOptions]) -> None:
        self._attach(ClientConfig(endpoint, token, options))

    def _attach(self, target: ClientConfig) -> None:
        self._target = target
        self._connections = BrokerConnectionPool(target)

    @classmethod
    def of(cls, target: ClientConfig) -> Self:
        """A client of an endpoint that is already parsed."""
        client = cls.__new__(cls)
        client._attach(target)
        return client

    def broker_status(self) -> BrokerStatus:
        """`status()`, with the broker's `version`, `uptime_ms` and `auth` in its type."""
        return cast(BrokerStatus, self.status())

    def blocking(self) -> Self:
        """Another client of the same broker. Close it separately."""
        return self.of(self._target)

    @property
    def clock(self) -> Clock:
        """The clock that `lease_deadline` refers to."""
        return self._target.clock

    def do(self, request: Request[T], /) -> T:
        """Send a request to the broker and return its result."""
        return self._exchange(ClientCall(request))

    def _claim(self, request: Request[T], deliver: Callable[[T], R]) -> R:
        """Runs a receive and passes its result to `deliver`. If an interrupt or `close` stops
        either of the two, sends a cleanup request, which releases any messages that the broker
        leased."""
        call = ClientCall(request)
        if call.undo_call is None:
            return deliver(self._exchange(call))
        failure: BaseException | None = None
        cleanup = cleanup_attempt(call.undo_call)

        def clean_up() -> None:
            # If `_claim` has stopped waiting for this thread, its `finally` has reset `failure` to
            # None. The error is then unknown, so clean up to be safe.
            if failure is None or is_result_lost(failure):
                self._connections.send_cleanup(cleanup)

        cleanup_call = ThreadCall(clean_up)  # Lets this thread wait for `clean_up`.
        try:
            return deliver(self._exchange(call))
        except BaseException as error:
            # `run_in_new_thread` runs `clean_up` in another thread, which interrupts cannot reach. Starting it
            # must be the first call here, or a second interrupt could prevent the cleanup. That is
            # why `clean_up`, and not this block, checks the kind of error.
            failure = error
            _thread.start_new_thread(run_in_new_thread, (cleanup_call,))
            cleanup_call.wait_briefly()
            raise
        finally:
            failure = None  # Break the reference cycle through the traceback.

    def _exchange(self, call: ClientCall[T]) -> T:
        """Sends a call's attempts until it has a result.

        `plan_attempts` is a generator that holds the retry rules but does no I/O. It yields each attempt
        or pause, and this method carries that out and sends the outcome back.
        """
        target = self._target
        steps = plan_attempts(
            call, target.timeouts, target.clock, target.broker_description, target.unknown_fields
        )
        step_result: Any = None
        try:
            while True:
                step = steps.send(step_result)
                if isinstance(step, Attempt):
                    step_result = self._connections.send_attempt(step)
                else:
                    step_result = self._connections.sleep_unless_closed(step.seconds)
        except StopIteration as done:
            return done.value  # type: ignore[no-any-return]

    def close(self) -> None:
        self._stop_waiting_for_replies()  # Stop waiting for replies in `MQ.call`, the request-reply helper.
        self._notify_receivers_of_close()  # Notify this client's running receivers that it is closing.
        self._connections.close()


def connect(endpoint: str, *, token: str = "", **options: Unpack[ClientOptions]) -> Client:
    """A client of the broker at `endpoint`, an http(s) URL or `mqlite(s)://[token@]host[:port]`;
    `token` overrides the one in the URL.

    Nothing is sent before the first call, so the broker may start later; `status()` checks the
    connection.

    `timeout` is how long a call waits for a response, in addition to its own `wait` (30 s).
    `connect_timeout` limits connecting (5 s). `retry_for` is how long safe operations are retried
    after a lost response (10 s; 0 disables retries). `ssl_context` replaces the default, which
    verifies against the system's authorities; `clock` is for tests. Raises InvalidArgument.
    """
    return Client(endpoint, token=token, **options)


_HTTP_CONTENT_TOO_LARGE: Final = 413


class BrokerConnectionPool:
    """A thread-safe pool of connections that sends attempts (single HTTP requests) to one broker.

    Each attempt has a connection to itself, and idle connections are reused. A forked child opens
    its own.
    """

    def __init__(self, target: ClientConfig) -> None:
        # Here and below, `reset_if_forked_and_get_pid` is called for its side effect: after a fork or gevent's
        # monkey patching, it runs the reset functions at the end of this module.
        forks.reset_if_forked_and_get_pid()
        self._target = target
        self._origin = target.build_origin()
        self._reset(closed=False)
        _all_pools.add(self)

    def _reset(self, closed: bool) -> None:
        self._closed = InterruptibleEvent()
        if closed:
            self._closed.set()
        self._idle = IdleConnections()
        self._running: set[_RunningAttempt] = set()
        self._lock = new_lock()

    def send_attempt(self, attempt: Attempt) -> AttemptResult:
        """Sends one attempt and returns its outcome. Raises Closed if the client is closed, or if
        `close` aborts the attempt."""
        forks.reset_if_forked_and_get_pid()
        running = _RunningAttempt(attempt.aborted_on_close)
        outcome: AttemptResult | None = None
        try:
            connection = self._take_connection(running)
            # `_send` returns None if the request was sent, and only then is the response read here.
            outcome = self._send(connection, attempt) or connection.read_response()
        finally:
            # `close` waits for this lock, so release it before an interrupt can end this block.
            running.ended.release()
            self._running.discard(running)
            self._return_connection(running.connection, usable=isinstance(outcome, Response))
        if attempt.aborted_on_close and self._closed.is_set() and not isinstance(outcome, Response):
            raise AbortedByClose("this client is closed")
        return outcome

    def send_cleanup(self, attempt: Attempt) -> None:
        """Sends a cleanup request for an interrupted caller, and ignores the outcome. It uses a new
        connection, so it also works after `close`."""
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
        """Sleeps before a retry. If the client is closed meanwhile, returns a Closed error
        immediately."""
        return client_closed_error() if self._closed.wait(seconds) else None

    def close(self) -> None:
        """Refuses new attempts, aborts long polls and renewals, and waits for other threads'
        remaining attempts."""
        forks.reset_if_forked_and_get_pid()
        with self._lock:
            self._closed.set()
            self._idle.close()
            running = self._running.copy()
        for each in running:
            if each.interruptible and each.connection is not None:
                _shut_down_socket(each.connection)
        this_thread = threading.get_ident()
        for each in running:
            # A signal handler may have called `close` in the middle of this thread's own attempt.
            # Skip that attempt, because waiting for it would deadlock.
            if each.thread != this_thread or not each.ended.locked():
                with each.ended:
                    pass
                if each.connection is not None:
                    each.connection.close()  # An interrupt may have left it open.

    def drop_inherited_state(self) -> None:
        """Drops the connections and locks from before a fork or gevent's monkey patching."""
        idle, running = self._idle, self._running
        self._reset(self._closed.is_set())
        idle.close()
        for each in running:
            if each.connection is not None:
                each.connection.close()

    def reset_for_gevent(self) -> None:
        """Starts afresh after gevent's monkey patching, because the old TLS context would still
        create blocking sockets."""
        self._origin = self._target.build_origin()
        self.drop_inherited_state()

    def _take_connection(self, running: _RunningAttempt) -> HttpClientConnection:
        """Registers the attempt, and returns an idle connection or a new, unconnected one."""
        with self._lock:
            if self._closed.is_set():
                raise client_closed_error()
            self._running.add(running)
            running.connection = self._idle.take() or HttpClientConnection(self._origin)
            return running.connection

    def _send(self, connection: HttpClientConnection, attempt: Attempt) -> AttemptResult | None:
        """Sends the request, and returns None if that worked. Otherwise returns the attempt's
        outcome. That is normally `RequestNotSent`, because the broker cannot act on an incomplete
        request."""
        try:
            self._connect_and_send(connection, attempt)
        except OSError as error:
            if is_signal_timeout(error):
                raise
            return self._early_response(connection, error) or RequestNotSent(
                describe_network_error(error)
            )
        return None

    def _connect_and_send(self, connection: HttpClientConnection, attempt: Attempt) -> None:
        if connection.sock is None:
            connection.timeout = self._target.connect_seconds
            connection.connect()
        assert connection.sock is not None
        if attempt.aborted_on_close and self._closed.is_set():
            raise client_closed_error()  # `close` may have run before there was a socket to shut down.
        # Setting the timeout costs a system call, so set it only if it has changed.
        if connection.sock.gettimeout() != attempt.timeout_s:
            connection.sock.settimeout(attempt.timeout_s)
        connection.send_request(attempt.path, attempt.body)

    def _early_response(
        self, connection: HttpClientConnection, error: Exception
    ) -> AttemptResult | None:
        """Returns a 413 response that arrived before the request was fully sent, if there is one. A
        proxy may reject a large request that way."""
        if not isinstance(error, BrokenPipeError | ConnectionResetError) or connection.sock is None:
            return None
        response = connection.read_response()
        return (
            response
            if isinstance(response, Response) and response.status == _HTTP_CONTENT_TOO_LARGE
            else None
        )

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
    """An attempt in progress. The lock `ended` is held until it ends, so `with ended:` waits for
    it."""

    def __init__(self, interruptible: bool) -> None:
        self.connection: HttpClientConnection | None = None
        self.interruptible = interruptible
        self.thread = threading.get_ident()
        self.ended = new_lock()
        self.ended.acquire()


def _shut_down_socket(connection: HttpClientConnection) -> None:
    """Wakes the thread that is blocked on the connection's socket."""
    if (sock := connection.sock) is not None:
        with suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)


_all_pools: WeakSet[BrokerConnectionPool] = WeakSet()


def _forget_all() -> None:
    for connections in list(_all_pools):
        connections.drop_inherited_state()


def _reset_all_for_gevent() -> None:
    for connections in list(_all_pools):
        connections.reset_for_gevent()


forks.on_fork(_forget_all)
forks.after_gevent_patch(_reset_all_for_gevent)
