"""One HTTP/1.1 keep-alive connection for asyncio, which the async client keeps in a pool.

The connection tracks whether a request was written completely. If it fails earlier, the result is
`RequestNotSent`, and the client can safely retry. If it fails later, the result is
`ResponseNotReceived`, and the broker may have acted on the request.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from typing import Any

from mqlite.client.retries import Attempt
from mqlite.transport.http import (
    CUT_OFF,
    TIMED_OUT,
    AttemptResult,
    Origin,
    RequestNotSent,
    Response,
    ResponseNotReceived,
    ResponseReader,
)


class HttpAsyncConnection(asyncio.Protocol):
    """A connection to a broker, for one request at a time."""

    _transport: asyncio.Transport
    _timer: asyncio.TimerHandle
    _silence_timeout_s = 0.0
    """How many seconds the current request may wait without receiving any data."""
    _silence_deadline = 0.0
    """The loop time at which the request times out, unless more data arrives."""
    _outcome: asyncio.Future[AttemptResult] | None = None
    _has_unsent_data = False

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._reader = ResponseReader()
        self._loop = asyncio.get_running_loop()
        self._last_used_at = time.monotonic()

    async def connect(self) -> None:
        """Opens the connection. Raises OSError."""
        origin, loop = self._origin, self._loop
        # Happy Eyeballs tries a host's addresses concurrently. uvloop lacks that option, so pass
        # it only to asyncio's own event loops. An IP address does not need it, and is better off
        # without: after a cancel, it can leave a connected socket to the garbage collector.
        is_address = ":" in origin.host or origin.host.replace(".", "").isdigit()
        use_happy_eyeballs = isinstance(loop, asyncio.BaseEventLoop) and not is_address
        connect_options: Any = {"happy_eyeballs_delay": 0.25} if use_happy_eyeballs else {}
        await loop.create_connection(
            lambda: self, origin.host, origin.port, ssl=origin.tls, **connect_options
        )

    def is_reusable(self, max_idle_s: float) -> bool:
        idle_s = time.monotonic() - self._last_used_at
        return idle_s < max_idle_s and not self._transport.is_closing()

    async def post(self, attempt: Attempt) -> AttemptResult:
        """Sends a request and returns its outcome. It times out when no data has arrived for
        `attempt.timeout_s` seconds, or after twice that time in total."""
        self._outcome = self._loop.create_future()
        self._silence_timeout_s = attempt.timeout_s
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
            response = ResponseNotReceived(
                f"the connection broke ({describe_asyncio_error(error)})"
            )
        if response is None:
            self._silence_deadline = self._loop.time() + self._silence_timeout_s
            return
        self._resolve(response)
        # If the response came before the request was fully sent, the connection cannot be reused.
        if self._has_unsent_data or not self._reader.reusable:
            self.abort()

    def connection_lost(self, error: Exception | None) -> None:
        lost = (
            CUT_OFF
            if error is None
            else ResponseNotReceived(f"the connection broke ({describe_asyncio_error(error)})")
        )
        self._resolve(RequestNotSent(lost.reason) if self._has_unsent_data else lost)


def describe_asyncio_error(error: Exception) -> str:
    """Returns the system's description of an error, because asyncio's own text repeats the
    address."""
    errno = getattr(error, "errno", None) or 0
    if errno > 0 and not isinstance(error, ssl.SSLError):
        return os.strerror(errno)
    return getattr(error, "strerror", None) or str(error) or "timed out"
