"""`AsyncClient`, the async HTTP client of a broker, for the tasks of one event loop.

Terms:

- A call is one request of the application. `retries.plan_attempts` runs it as one or more attempts.
- An attempt is one HTTP request. It ends with a `Response`, with `RequestNotSent` (the broker cannot
  have received it) or with `ResponseNotReceived` (it may have, but no response arrived).
- An interruptible attempt is a long poll or a lease renewal. Closing the client aborts it.
- A cleanup is a background call that undoes a canceled receive, so that the messages that it may
  have leased are released.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar, Unpack, cast

from mqlite.client.call import ClientCall
from mqlite.client.retries import (
    FIRST_PAUSE_S,
    AbortedByClose,
    Attempt,
    client_closed_error,
    is_result_lost,
    plan_attempts,
)
from mqlite.client.send_batching import RequestBatcher
from mqlite.client.sync import Client
from mqlite.client.target import BaseBrokerClient, ClientConfig, ClientOptions
from mqlite.clock import Clock
from mqlite.errors import Closed, MqliteError, OutcomeUnknown, Unavailable
from mqlite.queue import AsyncMQ
from mqlite.requests import checks
from mqlite.requests.base import Request
from mqlite.requests.receiving import Receive
from mqlite.requests.sending import Send
from mqlite.transport.http import (
    CUT_OFF,
    MAX_IDLE_SECONDS,
    TIMED_OUT,
    AttemptResult,
    Origin,
    RequestNotSent,
    Response,
    ResponseNotReceived,
    ResponseReader,
)
from mqlite.wire.responses import BrokerStatus

T = TypeVar("T")


class AsyncClient(BaseBrokerClient, AsyncMQ):
    """The operations of `AsyncMQ` on a running broker; see `connect_async`.

    Share it between the tasks of the event loop that first calls it; another loop needs its own
    client. Raises what `Client` raises. Concurrent sends are batched into one request: each
    succeeds or fails individually, and one task's sends stay in order. A canceled send may have
    happened; a canceled receive is undone.
    """

    def __init__(self, endpoint: str, *, token: str = "", **options: Unpack[ClientOptions]) -> None:
        self._attach(ClientConfig(endpoint, token, options))

    def _attach(self, target: ClientConfig) -> None:
        self._target = target
        self._connections = AsyncConnections(target)
        self._batcher = RequestBatcher(self._exchange)

    @classmethod
    def like(cls, client: Client) -> AsyncClient:
        """Return an async client with the same broker and options as a sync one."""
        async_client = cls.__new__(cls)
        async_client._attach(client._target)
        return async_client

    async def broker_status(self) -> BrokerStatus:
        """`status()`, with the broker's `version`, `uptime_ms` and `auth` in its type."""
        return cast(BrokerStatus, await self.status())

    def blocking(self) -> Client:
        """A sync client of the same broker, with its own connections. Close it separately."""
        return Client.of(self._target)

    @property
    def clock(self) -> Clock:
        """The clock that `lease_deadline` refers to."""
        return self._target.clock

    async def do(self, request: Request[T], /) -> T:
        """Send a request to the broker and return its result."""
        self._connections.begin_call()
        try:
            if isinstance(request, Send) and len(request.messages) == 1:
                # The batcher hashes the queue name, so check first that the name is a string.
                checks.validate_text(request.queue, "queue")
                return await self._batcher.send(request)  # type: ignore[return-value]
            if isinstance(request, Receive) and request.receive_attempt_id:
                # A cleanup may still be undoing an earlier receive with the same
                # `receive_attempt_id`. Wait, or that cleanup could undo this receive too.
                await self._connections.wait_for_cleanups()
            return await self._exchange(request)
        finally:
            self._connections.end_call()

    async def _exchange(self, request: Request[T]) -> T:
        """Runs one call without batching. If a receive is canceled, or aborted by `close`, starts a
        cleanup that undoes it."""
        call = ClientCall(request)
        try:
            return await self._run_attempts(call)
        except BaseException as error:
            if call.undo_call is not None and is_result_lost(error):
                self._connections.start_cleanup(partial(self._run_attempts, call.undo_call))
            raise

    async def _run_attempts(self, call: ClientCall[T]) -> T:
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
                    step_result = await self._connections.send_attempt(step)
                else:
                    step_result = await self._connections.pause(step.seconds)
        except StopIteration as done:
            return done.value  # type: ignore[no-any-return]

    async def close(self) -> None:
        await (
            self._stop_waiting_for_replies()
        )  # Stop waiting for replies to `call`, the request-reply helper.
        self._notify_receivers_of_close()  # Notify this client's running receivers that it is closing.
        await self._connections.drain()
        await self._batcher.wait_idle()
        await self._connections.close()


async def connect_async(
    endpoint: str, *, token: str = "", **options: Unpack[ClientOptions]
) -> AsyncClient:
    """`connect` for async callers."""
    return AsyncClient(endpoint, token=token, **options)


_MAX_CONCURRENT: Final = 64
"""The limit on concurrent attempts. Long polls are exempt because they would occupy the slots for a
long time, and lease renewals are exempt because they must not wait for a slot."""
_IDLE_CHECK_SECONDS: Final = 0.05
"""After this long without a request, check for closed connections before reusing one."""
_CLEANUP_SECONDS: Final = 5.0
"""How long a cleanup may take, including its retries."""


class AsyncConnections:
    """A pool of connections that sends attempts (single HTTP requests) to one broker. It belongs to
    the event loop that first uses it."""

    def __init__(self, target: ClientConfig) -> None:
        self._connect_seconds = target.connect_seconds
        self._origin = target.build_origin()
        self._idle: list[HttpAsyncConnection] = []
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None

    def _bind_to_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Creates the state that belongs to an event loop, at the first call."""
        self._loop = loop
        self._closing = asyncio.Event()
        """Set by `drain`, to end the pauses between retries."""
        self._concurrency_limit = asyncio.Semaphore(_MAX_CONCURRENT)
        self._interruptible_tasks: set[asyncio.Task[AttemptResult]] = set()
        self._cleanups: set[asyncio.Task[None]] = set()
        self._active_calls = 0
        self._all_calls_done = asyncio.Event()
        """Set when the last active call ends after `drain` has begun."""
        self._last_attempt_ended_at = 0.0
        """The loop time at which the last attempt ended."""

    def begin_call(self) -> None:
        """Registers a call. `drain` waits until each registered call has called `end_call`.

        Raises Closed once `drain` has begun, and MqliteError if the running event loop is not the
        one that made the first call.
        """
        if self._closed:
            raise client_closed_error()
        self._check_loop()
        self._active_calls += 1

    def end_call(self) -> None:
        self._active_calls -= 1
        if self._closed and not self._active_calls:
            self._all_calls_done.set()

    def _check_loop(self) -> None:
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._bind_to_loop(loop)
        elif self._loop is not loop:
            raise MqliteError(
                "this client belongs to another event loop; make one in each (connect_async)"
            )

    async def send_attempt(self, attempt: Attempt) -> AttemptResult:
        """Sends one attempt and returns its outcome. Raises Closed if closing the client aborts
        it."""
        assert self._loop is not None
        if self._loop.time() - self._last_attempt_ended_at > _IDLE_CHECK_SECONDS:
            # The broker may have closed connections while this client was idle. Give the event loop
            # the two iterations that it needs to notice, so that no closed connection is reused.
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        try:
            if attempt.aborted_on_close:
                return await self._post_interruptible(attempt)
            async with self._concurrency_limit:
                return await self._post(attempt)
        finally:
            self._last_attempt_ended_at = self._loop.time()

    async def pause(self, seconds: float) -> Closed | None:
        """Sleeps before a retry, and returns None. If the client is closed meanwhile, this method
        immediately returns a Closed error; `plan_attempts` decides whether to raise that error or a more
        specific one."""
        try:
            async with asyncio.timeout(seconds):
                await self._closing.wait()
        except TimeoutError:
            return None
        return client_closed_error()

    def start_cleanup(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Runs `work` in a background task, and ignores its errors. Transient errors are retried
        for up to `_CLEANUP_SECONDS`, because the broker may be restarting."""

        async def retry_until_timeout() -> None:
            with suppress(MqliteError, TimeoutError):
                async with asyncio.timeout(_CLEANUP_SECONDS):
                    while True:
                        with suppress(Unavailable, OutcomeUnknown):
                            return await work()
                        await asyncio.sleep(FIRST_PAUSE_S)

        task = asyncio.ensure_future(retry_until_timeout())
        self._cleanups.add(task)
        task.add_done_callback(self._cleanups.discard)

    async def wait_for_cleanups(self) -> None:
        """Waits for the background cleanup tasks."""
        if self._loop is not None and self._cleanups:
            await asyncio.wait(self._cleanups)

    async def drain(self) -> None:
        """Refuses new calls, aborts long polls and renewals, and waits for all other calls and for
        the cleanups."""
        self._closed = True
        if self._loop is None:
            return
        self._check_loop()
        self._closing.set()
        for post_task in self._interruptible_tasks:
            post_task.cancel()
        if self._active_calls:
            await self._all_calls_done.wait()
        await self.wait_for_cleanups()

    async def close(self) -> None:
        """Closes the idle connections. Call `drain` first, so that no connection is in use."""
        for connection in self._idle:
            connection.abort()
        await asyncio.sleep(0)  # The sockets are closed in the loop's next iteration.

    async def _post(self, attempt: Attempt) -> AttemptResult:
        """Sends an attempt over an idle connection, or over a new one if none is usable."""
        connection = self._take_idle_connection()
        if connection is None:
            connection = HttpAsyncConnection(self._origin)
            try:
                async with asyncio.timeout(self._connect_seconds):
                    await connection.connect()
            except OSError as error:
                return RequestNotSent(_reason(error))
        outcome: AttemptResult | None = None
        try:
            outcome = await connection.post(attempt)
            return outcome
        finally:
            if isinstance(outcome, Response) and connection.is_usable and not self._closed:
                self._idle.append(connection)
            else:
                connection.abort()

    def _take_idle_connection(self) -> HttpAsyncConnection | None:
        """Removes a usable connection from the pool, and closes the unusable ones before it."""
        while self._idle:
            connection = self._idle.pop()
            if connection.is_usable:
                return connection
            connection.abort()
        return None

    async def _post_interruptible(self, attempt: Attempt) -> AttemptResult:
        """Runs `_post` in a task of its own, which `drain` can cancel."""
        if self._closed:
            raise client_closed_error()
        post_task = asyncio.ensure_future(self._post(attempt))
        self._interruptible_tasks.add(post_task)
        try:
            return await post_task
        except asyncio.CancelledError:
            # If `drain` canceled the attempt but the caller's task was not canceled, the caller
            # must get an ordinary error.
            if self._closed and post_task.cancelled() and not _current_task_is_canceled():
                raise AbortedByClose("this client is closed") from None
            raise
        finally:
            self._interruptible_tasks.discard(post_task)


class HttpAsyncConnection(asyncio.Protocol):
    """One HTTP connection; the asyncio counterpart of `HttpClientConnection`."""

    _transport: asyncio.Transport
    _timer: asyncio.TimerHandle
    _timeout = 0.0
    """How many seconds the current request may wait without receiving any data."""
    _silence_deadline = 0.0
    """The loop time at which the request times out, unless more data arrives."""
    _outcome: asyncio.Future[AttemptResult] | None = None
    """The future for the outcome of the current request."""
    _has_unsent_data = False
    """Whether part of the request is still unsent, in which case the broker cannot have acted on
    it."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._reader = ResponseReader()
        self._loop = asyncio.get_running_loop()
        self._last_used_at = time.monotonic()

    async def connect(self) -> None:
        """Opens the connection. Raises OSError."""
        origin, loop = self._origin, self._loop
        # Happy Eyeballs tries a host's addresses concurrently. uvloop lacks that option, so pass
        # it only to asyncio's own event loops.
        supports_happy_eyeballs = isinstance(loop, asyncio.BaseEventLoop)
        connect_options: Any = {"happy_eyeballs_delay": 0.25} if supports_happy_eyeballs else {}
        await loop.create_connection(
            lambda: self, origin.host, origin.port, ssl=origin.tls, **connect_options
        )

    @property
    def is_usable(self) -> bool:
        """Whether the connection can be reused for another request."""
        idle = time.monotonic() - self._last_used_at
        return idle < MAX_IDLE_SECONDS and not self._transport.is_closing()

    async def post(self, attempt: Attempt) -> AttemptResult:
        """Sends a request and returns its outcome. It times out when no data has arrived for
        `attempt.timeout` seconds, or after twice that time in total."""
        self._outcome = self._loop.create_future()
        self._timeout = attempt.timeout_s
        self._silence_deadline = self._loop.time() + attempt.timeout_s
        total_deadline = self._silence_deadline + attempt.timeout_s
        self._timer = self._loop.call_at(
            self._silence_deadline, self._check_timeout, total_deadline
        )
        try:
            self._has_unsent_data = True
            for piece in self._origin.encode_request(attempt.path, attempt.body):
                self._transport.write(piece)
            if self._transport.is_closing():
                return RequestNotSent("the connection broke")
            self._has_unsent_data = self._transport.get_write_buffer_size() > 0
            return await self._outcome
        finally:
            self._outcome = None
            self._timer.cancel()
            self._last_used_at = time.monotonic()

    def _check_timeout(self, total_deadline: float) -> None:
        """Ends the request if a deadline has passed. Otherwise arriving data has moved
        `_silence_deadline` since the timer was set, and this method sets a new timer."""
        next_deadline = min(self._silence_deadline, total_deadline)
        if self._loop.time() < next_deadline:
            self._timer = self._loop.call_at(next_deadline, self._check_timeout, total_deadline)
        else:
            self._resolve(RequestNotSent("timed out") if self._has_unsent_data else TIMED_OUT)

    def _resolve(self, outcome: AttemptResult) -> None:
        if self._outcome is not None and not self._outcome.done():
            self._outcome.set_result(outcome)

    def abort(self) -> None:
        """Closes the connection immediately, even during a request."""
        self._transport.abort()

    def connection_made(self, transport: Any) -> None:
        # With a limit of 0, asyncio calls `resume_writing` only when its write buffer is empty.
        # So `_has_unsent_data` stays true until the last byte is sent.
        transport.set_write_buffer_limits(0)
        self._transport = transport

    def pause_writing(self) -> None:
        self._has_unsent_data = True

    def resume_writing(self) -> None:
        self._has_unsent_data = False

    def data_received(self, data: bytes) -> None:
        if self._outcome is None or self._outcome.done():
            self.abort()  # No request is waiting for this data.
            return
        response: Response | ResponseNotReceived | None
        try:
            response = self._reader.feed(data)
        except (ValueError, MemoryError) as error:
            response = ResponseNotReceived(f"the connection broke ({_reason(error)})")
        if response is None:
            self._silence_deadline = self._loop.time() + self._timeout
            return
        self._resolve(response)
        # If the response came before the request was fully sent, the connection cannot be reused.
        if self._has_unsent_data or not self._reader.reusable:
            self.abort()

    def connection_lost(self, error: Exception | None) -> None:
        lost = (
            CUT_OFF
            if error is None
            else ResponseNotReceived(f"the connection broke ({_reason(error)})")
        )
        self._resolve(RequestNotSent(lost.reason) if self._has_unsent_data else lost)


def _current_task_is_canceled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _reason(error: Exception) -> str:
    """Returns the system's description of an error, because asyncio's own text repeats the
    address."""
    errno = getattr(error, "errno", None) or 0
    if errno > 0 and not isinstance(error, ssl.SSLError):
        return os.strerror(errno)
    return getattr(error, "strerror", None) or str(error) or "timed out"
