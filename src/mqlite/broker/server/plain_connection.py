"""The connection for versions of uvicorn that the tuned one (`connection.py`) was not tested with.

uvicorn's own protocol class speaks HTTP, unchanged. This module stands on both sides of it, and
uses only the interfaces of asyncio and ASGI. It adds what uvicorn lacks: the timeouts, the limit on
open files, and a report of responses that were not delivered.

The class is the one based on h11. The one based on httptools has no limit on header size, accepts
credentials from a trailer, and drops the body of a request that offers an upgrade.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from uvicorn.protocols.http.h11_impl import H11Protocol

from mqlite.broker.asgi import SHORT_OF_FILES_SCOPE_KEY, Event, Receive, Scope, Send
from mqlite.broker.server.base_connection import BaseConnection, BrokerConfig

MAX_PLAIN_HEADER_BYTES: Final = 64 * 1024
"""h11 parses in Python and does not limit the lines, so a larger header could stall the broker."""
_MAX_PIPELINED_BYTES: Final = 1024 * 1024
"""uvicorn buffers pipelined requests without a limit, so a connection ends after this many."""

_by_addresses: dict[tuple[object, ...], PlainConnection] = {}
"""An ASGI scope identifies its connection only by the addresses of both ends."""


async def serve_request(scope: Scope, receive: Receive, send: Send) -> None:
    """The ASGI application that passes a request to its connection, unless that has ended."""
    if connection := _by_addresses.get(_address_key(scope["client"], scope["server"])):
        await connection.serve(scope, receive, send)


def _address_key(client: Any, server: Any) -> tuple[object, ...]:
    return (*(client or ())[:2], *(server or ())[:2])


class PlainConnection(BaseConnection, asyncio.Protocol):
    """Forwards asyncio's events to uvicorn's protocol, and uvicorn's requests to the broker."""

    def __init__(self, config: BrokerConfig, **state: Any) -> None:
        self.config = config
        self._http: asyncio.Protocol = H11Protocol(config=config, **state)
        self._now = asyncio.get_running_loop().time
        self._is_serving = False
        self._more_body = False
        """Whether the running request's body has yet to be read to its end."""
        self._has_responded = False
        self._pipelined_bytes = 0
        self._flushed: asyncio.Future[bool] | None = None
        """Set while data is buffered. Its result is whether the operating system accepted it."""
        self._lost = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._key = _address_key(*map(transport.get_extra_info, ("peername", "sockname")))
        _by_addresses[self._key] = self
        self._http.connection_made(transport)
        self.register(self._now())

    def data_received(self, data: bytes) -> None:
        if self._is_serving:
            self._pipelined_bytes += 0 if self._more_body else len(data)
        elif not self.reading_header:
            self.reading_header = True
            self.request_began_at = self._now()
            self.deadline = self.request_began_at + self.config.timeouts.header
        self._http.data_received(data)

    def eof_received(self) -> bool | None:
        return self._http.eof_received()

    def pause_writing(self) -> None:
        self._flushed = asyncio.get_running_loop().create_future()
        self._http.pause_writing()

    def resume_writing(self) -> None:
        self._end_flush(delivered=True)
        self._http.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self.unregister()
        if _by_addresses.get(self._key) is self:
            del _by_addresses[self._key]
        self._end_flush(delivered=False)
        self._lost.set()
        self._http.connection_lost(exc)

    def _end_flush(self, *, delivered: bool) -> None:
        flushed, self._flushed = self._flushed, None
        if flushed is not None and not flushed.done():
            flushed.set_result(delivered)

    def enforce_deadlines(self, now: float) -> None:
        if self._has_responded and self.config.broker.stopping:
            self.transport.close()  # The rest of a refused body must not delay the shutdown.
        super().enforce_deadlines(now)

    def handle_deadline(self, now: float) -> None:
        is_in_request = self.reading_header or self._is_serving
        if is_in_request and not self._has_responded and not self.transport.is_closing():
            part = "request header" if self.reading_header else "request"
            message = f"the {part} did not arrive in time"
            self.transport.write(self.encode_error_response(408, message))
        self.transport.close()

    async def serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        if not self.reading_header:  # The request was pipelined.
            self.request_began_at = self._now()
        self.reading_header, self.deadline = False, 0.0
        self._is_serving = self._more_body = True
        if not self.try_to_become_lasting():
            scope[SHORT_OF_FILES_SCOPE_KEY] = True
        with suppress(ConnectionResetError):
            await self.config.broker(
                scope, partial(self._receive, receive), partial(self._send, send)
            )
        self._has_responded = True
        # If the socket closed while the client was still sending, it might lose the response.
        while self._more_body:
            await self._receive(receive)
        self._is_serving = self._has_responded = False
        if self.transport.is_closing():
            await self._lost.wait()  # Until then, uvicorn would report an unfinished response.
        else:
            await send({"type": "http.response.body"})  # uvicorn goes on to the next request.

    async def _receive(self, receive: Receive) -> Event:
        if self._more_body:
            self.deadline = self.request_began_at + self.config.timeouts.request
        event = await receive()
        self.deadline = 0.0
        self._more_body = event.get("more_body", False)
        return event

    async def _send(self, send: Send, event: Event) -> None:
        """Sends part of a response, which `serve` ends. Raises ConnectionResetError if that part was
        not delivered, so that the broker returns the response's messages to their queue."""
        if event["type"] == "http.response.body":
            if not event.get("body"):
                return  # Everything was delivered, even if the client has disconnected since.
            event = {**event, "more_body": True}
        elif self.must_close_after_response() or self._pipelined_bytes > _MAX_PIPELINED_BYTES:
            event = {**event, "headers": [*event["headers"], (b"connection", b"close")]}
        if not self.transport.is_closing():
            await send(event)
        if self.transport.is_closing() or (self._flushed is not None and not await self._flushed):
            raise ConnectionResetError
