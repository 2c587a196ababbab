"""`AsyncClient`: a broker as an `AsyncMQ`, for the tasks of one event loop."""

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
from mqlite.client.retries import FIRST_PAUSE, Attempt, BrokenOff, closed, exchange, is_unheard
from mqlite.client.send_batching import RequestGathering
from mqlite.client.sync import Client
from mqlite.client.target import BrokerHandle, ClientOptions, Target
from mqlite.clock import Clock
from mqlite.errors import Closed, MqliteError, OutcomeUnknown, Unavailable
from mqlite.queue import AsyncMQ
from mqlite.requests import checks
from mqlite.requests.base import Request
from mqlite.requests.receiving import Receive
from mqlite.requests.sending import Send
from mqlite.transport.http import (
    CUT_OFF,
    IDLE_SECONDS,
    TOO_LATE,
    AnswerReader,
    AttemptResult,
    Lost,
    Origin,
    Response,
    Unreached,
)
from mqlite.wire.responses import BrokerStatus

T = TypeVar("T")


class AsyncClient(BrokerHandle, AsyncMQ):
    """The operations of `AsyncMQ` on a running broker; see `connect_async`.

    Share it between the tasks of the event loop that first calls it; another loop needs its own
    client. Raises what `Client` raises. Concurrent sends are batched into one request: each
    succeeds or fails individually, and one task's sends stay in order. A canceled send may have
    happened; a canceled receive is undone.
    """

    def __init__(self, endpoint: str, *, token: str = "", **options: Unpack[ClientOptions]) -> None:
        self._attach(Target(endpoint, token, options))

    def _attach(self, target: Target) -> None:
        self._target = target
        self._connections = AsyncConnections(target)
        self._gathering = RequestGathering(self._exchange)

    @classmethod
    def like(cls, client: Client) -> AsyncClient:
        """A client of the same broker as a sync one, with its options."""
        made = cls.__new__(cls)
        made._attach(client._target)
        return made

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
        self._connections.enter()
        try:
            if isinstance(request, Send) and len(request.messages) == 1:
                checks.text(request.queue, "queue")
                return await self._gathering.send(request)  # type: ignore[return-value]
            if isinstance(request, Receive) and request.receive_attempt_id:
                await self._connections.tidy()  # the same attempt may just be undone
            return await self._exchange(request)
        finally:
            self._connections.leave()

    async def _exchange(self, request: Request[T]) -> T:
        call = ClientCall(request)
        try:
            return await self._attempts(call)
        except BaseException as error:
            if call.undo is not None and is_unheard(error):
                self._connections.leave_behind(partial(self._attempts, call.undo))
            raise

    async def _attempts(self, call: ClientCall[T]) -> T:
        target = self._target
        steps = exchange(call, target.patience, target.clock, target.peer, target.unknown_fields)
        came_of_it: Any = None
        try:
            while True:
                step = steps.send(came_of_it)
                if isinstance(step, Attempt):
                    came_of_it = await self._connections.attempt(step)
                else:
                    came_of_it = await self._connections.pause(step.seconds)
        except StopIteration as done:
            return done.value  # type: ignore[no-any-return]

    async def close(self) -> None:
        await self._end_calls()
        self._end_runs()
        await self._connections.drain()
        await self._gathering.settle()
        await self._connections.close()


async def connect_async(
    endpoint: str, *, token: str = "", **options: Unpack[ClientOptions]
) -> AsyncClient:
    """`connect` for async callers."""
    return AsyncClient(endpoint, token=token, **options)


_MOST_AT_ONCE: Final = 64
"""Attempts under way, beside long polls and renewals: the first would keep others from going
on, and the second are not to wait for them."""
_QUIET: Final = 0.05
_LEFT_BEHIND_SECONDS: Final = 5.0


class AsyncConnections:
    """Carries attempts to one broker. Belongs to the event loop that first uses it."""

    def __init__(self, target: Target) -> None:
        self._connect_seconds = target.connect_seconds
        self._origin = target.origin()
        self._idle: list[HttpAsyncConnection] = []
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None

    def _start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._closing = asyncio.Event()
        self._room = asyncio.Semaphore(_MOST_AT_ONCE)
        self._polls: set[asyncio.Task[AttemptResult]] = set()
        self._left_behind: set[asyncio.Task[None]] = set()
        self._under_way = 0
        self._quiet = asyncio.Event()
        self._busy_at = 0.0

    def enter(self) -> None:
        """Begin an operation, for which `close` waits until it does `leave`. Raises Closed, and
        MqliteError on another event loop than that of the first one."""
        if self._closed:
            raise closed()
        self._check_loop()
        self._under_way += 1

    def leave(self) -> None:
        self._under_way -= 1
        if self._closed and not self._under_way:
            self._quiet.set()

    def _check_loop(self) -> None:
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._start(loop)
        elif self._loop is not loop:
            raise MqliteError(
                "this client belongs to another event loop; make one in each (connect_async)"
            )

    async def attempt(self, attempt: Attempt) -> AttemptResult:
        """What came of it. Raises Closed for one that `close` broke off."""
        assert self._loop is not None
        if self._loop.time() - self._busy_at > _QUIET:
            # The broker may have closed connections while nothing happened here. Two rounds
            # of the loop, and it has been noticed: such a connection is not used.
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        try:
            if attempt.breakable:
                return await self._poll(attempt)
            async with self._room:
                return await self._post(attempt)
        finally:
            self._busy_at = self._loop.time()

    async def pause(self, seconds: float) -> Closed | None:
        """Sleep; Closed if the client was closed meanwhile."""
        try:
            async with asyncio.timeout(seconds):
                await self._closing.wait()
        except TimeoutError:
            return None
        return closed()

    def leave_behind(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Do what a caller that was cancelled has left to be done, for a bounded time. The broker
        may just be starting anew."""

        async def finish() -> None:
            with suppress(MqliteError, TimeoutError):
                async with asyncio.timeout(_LEFT_BEHIND_SECONDS):
                    while True:
                        with suppress(Unavailable, OutcomeUnknown):
                            return await work()
                        await asyncio.sleep(FIRST_PAUSE)

        task = asyncio.ensure_future(finish())
        self._left_behind.add(task)
        task.add_done_callback(self._left_behind.discard)

    async def tidy(self) -> None:
        """Wait for what was left behind."""
        if self._loop is not None and self._left_behind:
            await asyncio.wait(self._left_behind)

    async def drain(self) -> None:
        """Refuse what is new, break off long polls and renewals, and wait for the rest."""
        self._closed = True
        if self._loop is None:
            return
        self._check_loop()
        self._closing.set()
        for poll in self._polls:
            poll.cancel()
        if self._under_way:
            await self._quiet.wait()
        await self.tidy()

    async def close(self) -> None:
        for connection in self._idle:
            connection.abort()
        await asyncio.sleep(0)  # they are closed in the loop's next round

    async def _post(self, attempt: Attempt) -> AttemptResult:
        connection = None
        while self._idle and (connection is None or not connection.is_usable):
            connection = self._idle.pop()
        if connection is None or not connection.is_usable:
            connection = HttpAsyncConnection(self._origin)
            try:
                async with asyncio.timeout(self._connect_seconds):
                    await connection.connect()
            except OSError as error:
                return Unreached(_reason(error))
        outcome: AttemptResult | None = None
        try:
            outcome = await connection.post(attempt)
            return outcome
        finally:
            if isinstance(outcome, Response) and connection.is_usable and not self._closed:
                self._idle.append(connection)
            else:
                connection.abort()

    async def _poll(self, attempt: Attempt) -> AttemptResult:
        if self._closed:
            raise closed()
        poll = asyncio.ensure_future(self._post(attempt))
        self._polls.add(poll)
        try:
            return await poll
        except asyncio.CancelledError:
            if self._closed and poll.cancelled() and not _cancelling():
                raise BrokenOff("this client is closed") from None
            raise
        finally:
            self._polls.discard(poll)


class HttpAsyncConnection(asyncio.Protocol):
    """`HttpClientConnection` for a task."""

    _transport: asyncio.Transport
    _silent: asyncio.TimerHandle
    _silence = 0.0
    _until = 0.0
    """When there was too much of it, by the loop's clock."""
    _outcome: asyncio.Future[AttemptResult] | None = None
    """What comes of the request under way."""
    _writing = False
    """Whether a part of it is not handed over yet: until then the broker cannot act on it."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._reader = AnswerReader()
        self._loop = asyncio.get_running_loop()
        self._used_at = time.monotonic()

    async def connect(self) -> None:
        """Raises OSError."""
        origin, loop = self._origin, self._loop
        # uvloop tries one address after the other.
        racing = isinstance(loop, asyncio.BaseEventLoop)
        how: Any = {"happy_eyeballs_delay": 0.25} if racing else {}
        await loop.create_connection(lambda: self, origin.host, origin.port, ssl=origin.tls, **how)

    @property
    def is_usable(self) -> bool:
        """Whether another request may be sent over it."""
        idle = time.monotonic() - self._used_at
        return idle < IDLE_SECONDS and not self._transport.is_closing()

    async def post(self, attempt: Attempt) -> AttemptResult:
        """What comes of it. The answer may be silent for `attempt.timeout`, and take twice as long."""
        self._outcome = self._loop.create_future()
        self._silence = attempt.timeout
        self._until = self._loop.time() + attempt.timeout
        give_up = self._until + attempt.timeout
        self._silent = self._loop.call_at(self._until, self._listen, give_up)
        try:
            self._writing = True
            for piece in self._origin.request(attempt.path, attempt.body):
                self._transport.write(piece)
            if self._transport.is_closing():
                return Unreached("the connection broke")
            self._writing = self._transport.get_write_buffer_size() > 0
            return await self._outcome
        finally:
            self._outcome = None
            self._silent.cancel()
            self._used_at = time.monotonic()

    def _listen(self, give_up: float) -> None:
        until = min(self._until, give_up)
        if self._loop.time() < until:
            self._silent = self._loop.call_at(until, self._listen, give_up)
        else:
            self._tell(Unreached("timed out") if self._writing else TOO_LATE)

    def _tell(self, outcome: AttemptResult) -> None:
        if self._outcome is not None and not self._outcome.done():
            self._outcome.set_result(outcome)

    def abort(self) -> None:
        """Close it, whatever is under way."""
        self._transport.abort()

    def connection_made(self, transport: Any) -> None:
        transport.set_write_buffer_limits(0)  # so that `_writing` tells of every byte
        self._transport = transport

    def pause_writing(self) -> None:
        self._writing = True

    def resume_writing(self) -> None:
        self._writing = False

    def data_received(self, data: bytes) -> None:
        if self._outcome is None or self._outcome.done():
            self.abort()  # nobody has asked
            return
        answer: Response | Lost | None
        try:
            answer = self._reader.feed(data)
        except (ValueError, MemoryError) as error:
            answer = Lost(f"the connection broke ({_reason(error)})")
        if answer is None:
            self._until = self._loop.time() + self._silence
            return
        self._tell(answer)
        if self._writing or not self._reader.reusable:
            self.abort()

    def connection_lost(self, error: Exception | None) -> None:
        broken = CUT_OFF if error is None else Lost(f"the connection broke ({_reason(error)})")
        self._tell(Unreached(broken.reason) if self._writing else broken)


def _cancelling() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _reason(error: Exception) -> str:
    """What the system says of it: asyncio's own text repeats the address."""
    number = getattr(error, "errno", None) or 0
    if number > 0 and not isinstance(error, ssl.SSLError):
        return os.strerror(number)
    return getattr(error, "strerror", None) or str(error) or "timed out"
