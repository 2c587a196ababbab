"""Writes the broker's responses directly to an HTTP connection.

This is faster than sending uvicorn two ASGI events. It also skips uvicorn's validation of header
fields, because the broker builds them itself.
"""

from __future__ import annotations

import asyncio
from typing import Final

from uvicorn.protocols.http.httptools_impl import STATUS_LINE, RequestResponseCycle

from mqlite.broker.asgi import Header
from mqlite.broker.server.connection_limits import LimitedConnection, signal_disconnect

_MAX_SINGLE_WRITE_BODY_BYTES: Final = 64 * 1024
"""A body up to this size is sent in one write with its header."""


class ResponseWriter:
    """Writes the responses of one connection. Use it only on the event loop."""

    __slots__ = ("_connection", "_flushed")

    def __init__(self, connection: LimitedConnection) -> None:
        self._connection = connection
        self._flushed: asyncio.Future[bool] | None = None
        """The future that `respond` returned, while part of that response is still buffered."""

    def respond(
        self, status: int, headers: list[Header], body: bytes
    ) -> bool | asyncio.Future[bool]:
        """Sends the response to the running request.

        Returns True if the operating system has accepted all of it, and False if the connection is
        lost. If the client has to read part of it first, returns a future of that result.
        """
        connection = self._connection
        cycle, transport = connection.running_cycle, connection.transport
        if cycle is None or cycle.disconnected:
            return False
        if transport.is_closing():
            signal_disconnect(cycle)
            return False

        default_lines = connection.config.default_header_lines(
            connection.server_state.default_headers
        )
        parts = [STATUS_LINE[status], default_lines]
        for name, value in headers:
            parts += (name, b": ", value, b"\r\n")
        if not cycle.keep_alive:
            parts.append(b"connection: close\r\n")
        parts.append(b"\r\n")
        if cycle.scope["method"] == "HEAD":
            body = b""
        fits_in_one_write = len(body) <= _MAX_SINGLE_WRITE_BODY_BYTES
        if fits_in_one_write:
            parts.append(body)

        cycle.response_started = True
        cycle.waiting_for_100_continue = False
        transport.write(b"".join(parts))
        if not fits_in_one_write:
            transport.write(body)
        if transport.is_closing():  # The write found the connection closed.
            signal_disconnect(cycle)
            return False
        if connection.flow.write_paused:  # Part of the response is still buffered.
            self._flushed = connection.loop.create_future()
            self._flushed.add_done_callback(self._abort_if_canceled)
            return self._flushed
        self._finish_response(cycle)
        return True

    def _abort_if_canceled(self, flushed: asyncio.Future[bool]) -> None:
        """Drops the buffered response if its future was canceled. The broker then considers the
        response lost and returns its messages to their queue, so the client must not get them."""
        if flushed.cancelled():
            self._connection.transport.abort()

    def on_buffer_flushed(self) -> None:
        """Finishes the buffered response, now that the operating system has accepted all of it."""
        flushed, self._flushed = self._flushed, None
        cycle = self._connection.running_cycle
        if flushed is not None and cycle is not None:
            self._finish_response(cycle)
            _resolve(flushed, delivered=True)

    def on_connection_lost(self) -> None:
        flushed, self._flushed = self._flushed, None
        if flushed is not None:
            _resolve(flushed, delivered=False)

    def _finish_response(self, cycle: RequestResponseCycle) -> None:
        cycle.response_complete = True
        cycle.message_event.set()
        if not cycle.keep_alive:
            self._connection.close_after_response(client_may_be_sending=cycle.more_body)
        cycle.on_response()  # Lets the connection go on to its next request.


def _resolve(flushed: asyncio.Future[bool], *, delivered: bool) -> None:
    if not flushed.done():  # The future is already done if its waiter was canceled.
        flushed.set_result(delivered)
