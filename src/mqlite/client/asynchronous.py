"""`AsyncClient`, the async HTTP client of a broker, and its pool of connections.

If a receive is canceled, the client *undoes* it in the background, so that its messages do not stay
leased.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar, Unpack, cast

from mqlite.client.async_connection import HttpAsyncConnection, describe_asyncio_error
from mqlite.client.call import ClientCall
from mqlite.client.retries import (
    FIRST_PAUSE_S,
    AbortedByClose,
    Attempt,
    client_closed_error,
    plan_attempts,
    was_call_aborted,
)
from mqlite.client.send_batching import RequestBatcher
from mqlite.client.sync import Client
from mqlite.client.target import BaseBrokerClient, ClientConfig, ClientOptions
from mqlite.clock import Clock
from mqlite.errors import Closed, MqliteError, OutcomeUnknown, Unavailable
from mqlite.queue import AsyncMQ
from mqlite.requests import checks
from mqlite.requests.base import Request
from mqlite.requests.publishing import Publish
from mqlite.requests.receiving import Receive
from mqlite.requests.sending import Send
from mqlite.transport.http import MAX_IDLE_SECONDS, AttemptResult, RequestNotSent, Response
from mqlite.wire.responses import BrokerStatus

T = TypeVar("T")

_MAX_CONCURRENT_ATTEMPTS: Final = 64
"""The limit on concurrent HTTP requests. Long polls do not count, because they would occupy the
slots for a long time. Lease renewals do not count, because they must not wait for a slot."""
_IDLE_CHECK_SECONDS: Final = 0.05
"""After this long without a request, check for closed connections before reusing one."""
_UNDO_TIME_LIMIT_S: Final = 5.0
"""How long the client keeps trying to undo a canceled receive."""


class AsyncClient(BaseBrokerClient, AsyncMQ):
    """The operations of `AsyncMQ` on a running broker; see `connect_async`.

    Share it between the tasks of the event loop that first calls it; another loop needs its own
    client. Raises what `Client` raises. Concurrent sends are batched into one request: each
    succeeds or fails individually, and one task's sends stay in order. A canceled send may have
    happened; a canceled receive is undone.
    """

    def __init__(self, endpoint: str, *, token: str = "", **options: Unpack[ClientOptions]) -> None:
        self._attach(ClientConfig(endpoint, token, options))

    def _attach(self, config: ClientConfig) -> None:
        self._target = config
        self._connections = AsyncConnectionPool(config)
        self._batcher = RequestBatcher(self._run_unbatched)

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
            if isinstance(request, Publish) and len(request.messages) == 1 and request.wait:
                checks.validate_text(request.topic, "topic")
                return await self._batcher.send(request)  # type: ignore[return-value]
            if isinstance(request, Receive) and request.receive_attempt_id:
                # The client may still be undoing an earlier receive with the same id. Wait for that
                # to finish, or it could undo this receive too.
                await self._connections.wait_for_undos()
            return await self._run_unbatched(request)
        finally:
            self._connections.end_call()

    async def _run_unbatched(self, request: Request[T], lock_queue_ms: int = 0) -> T:
        """Runs one request. Starts to undo a receive that is canceled, or aborted by `close`."""
        call = ClientCall(request, lock_queue_ms)
        try:
            return await self._run_with_retries(call)
        except BaseException as error:
            if call.undo_call is not None and was_call_aborted(error):
                self._connections.start_undo(partial(self._run_with_retries, call.undo_call))
            raise

    async def _run_with_retries(self, call: ClientCall[T]) -> T:
        """Sends and sleeps as `plan_attempts` directs, until the call has a result."""
        config = self._target
        steps = plan_attempts(
            call,
            config.timeouts,
            config.clock,
            config.broker_description,
            config.unknown_fields,
            config.proxy_policy,
            config.permissions,
        )
        step_result: Any = None
        try:
            while True:
                step = steps.send(step_result)
                if isinstance(step, Attempt):
                    step_result = await self._connections.send_attempt(step)
                else:
                    step_result = await self._connections.sleep_unless_closed(step.seconds)
        except StopIteration as done:
            return done.value  # type: ignore[no-any-return]

    async def close(self) -> None:
        await self._stop_waiting_for_replies()
        self._notify_receivers_of_close()
        await self._connections.drain()
        await self._batcher.wait_idle()
        await self._connections.close()


async def connect_async(
    endpoint: str, *, token: str = "", **options: Unpack[ClientOptions]
) -> AsyncClient:
    """`connect` for async callers."""
    return AsyncClient(endpoint, token=token, **options)


class AsyncConnectionPool:
    """A pool of connections to one broker. It belongs to the event loop that first uses it.

    It also tracks the calls and undo tasks in progress, so that `drain` can wait for them.
    """

    def __init__(self, config: ClientConfig) -> None:
        self._connect_seconds = config.connect_seconds
        self._origin = config.build_origin()
        self._idle: list[HttpAsyncConnection] = []
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None

    def _bind_to_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Creates the state that belongs to an event loop, at the first call."""
        self._loop = loop
        self._closing = asyncio.Event()
        """Set by `drain`, to end the pauses between retries."""
        self._concurrency_limit = asyncio.Semaphore(_MAX_CONCURRENT_ATTEMPTS)
        self._abortable_tasks: set[asyncio.Task[AttemptResult]] = set()
        """The long polls and lease renewals in progress, which `drain` cancels."""
        self._undo_tasks: set[asyncio.Task[None]] = set()
        self._active_calls = 0
        self._all_calls_done = asyncio.Event()
        """Set when the last active call ends after `drain` has begun."""
        self._last_attempt_ended_at = 0.0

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
            if attempt.aborted_on_close:  # a long poll or a lease renewal
                return await self._post_abortable(attempt)
            async with self._concurrency_limit:
                return await self._post(attempt)
        finally:
            self._last_attempt_ended_at = self._loop.time()

    async def sleep_unless_closed(self, seconds: float) -> Closed | None:
        """Sleeps before a retry. If the client is closed meanwhile, immediately returns a Closed
        error. It does not raise it, because the retry rules may have a more specific error to
        raise."""
        try:
            async with asyncio.timeout(seconds):
                await self._closing.wait()
        except TimeoutError:
            return None
        return client_closed_error()

    def start_undo(self, send_undo: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Runs `send_undo` in a background task. The task retries transient errors, because the
        broker may be restarting, and ignores permanent ones."""

        async def retry_until_timeout() -> None:
            with suppress(MqliteError, TimeoutError):
                async with asyncio.timeout(_UNDO_TIME_LIMIT_S):
                    while True:
                        with suppress(Unavailable, OutcomeUnknown):
                            return await send_undo()
                        await asyncio.sleep(FIRST_PAUSE_S)

        task = asyncio.ensure_future(retry_until_timeout())
        self._undo_tasks.add(task)
        task.add_done_callback(self._undo_tasks.discard)

    async def wait_for_undos(self) -> None:
        if self._loop is not None and self._undo_tasks:
            await asyncio.wait(self._undo_tasks)

    async def drain(self) -> None:
        """Refuses new calls, aborts long polls and renewals, and waits for all other calls and for
        the undo tasks."""
        self._closed = True
        if self._loop is None:
            return
        self._check_loop()
        self._closing.set()
        for post_task in self._abortable_tasks:
            post_task.cancel()
        if self._active_calls:
            await self._all_calls_done.wait()
        await self.wait_for_undos()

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
                return RequestNotSent(describe_asyncio_error(error))
        outcome: AttemptResult | None = None
        try:
            outcome = await connection.post(attempt)
            return outcome
        finally:
            got_response = isinstance(outcome, Response)
            if got_response and connection.is_reusable(MAX_IDLE_SECONDS) and not self._closed:
                self._idle.append(connection)
            else:
                connection.abort()

    def _take_idle_connection(self) -> HttpAsyncConnection | None:
        """Removes a usable connection from the pool, and closes the unusable ones before it."""
        while self._idle:
            connection = self._idle.pop()
            if connection.is_reusable(MAX_IDLE_SECONDS):
                return connection
            connection.abort()
        return None

    async def _post_abortable(self, attempt: Attempt) -> AttemptResult:
        """Runs `_post` in a task of its own, which `drain` can cancel."""
        if self._closed:
            raise client_closed_error()
        post_task = asyncio.ensure_future(self._post(attempt))
        self._abortable_tasks.add(post_task)
        try:
            return await post_task
        except asyncio.CancelledError:
            # If `drain` canceled the attempt but the caller's task was not canceled, the caller
            # must get an ordinary error.
            if self._closed and post_task.cancelled() and not _current_task_is_canceled():
                raise AbortedByClose("this client is closed") from None
            raise
        finally:
            self._abortable_tasks.discard(post_task)


def _current_task_is_canceled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
