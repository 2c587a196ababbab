"""What the tuned and the plain connection share. It uses nothing of uvicorn but `Config`."""

from __future__ import annotations

import asyncio
import socket
from abc import ABC, abstractmethod
from contextlib import suppress
from http import HTTPStatus

import uvicorn

from mqlite.broker.app import Broker
from mqlite.broker.asgi import JSON_CONTENT_TYPE, Header
from mqlite.broker.limits import Timeouts
from mqlite.errors import InvalidArgument
from mqlite.wire.codec import encode
from mqlite.wire.responses import ErrorBody


class BrokerConfig(uvicorn.Config):
    """uvicorn's configuration, plus the state that the broker's connections share."""

    broker: Broker
    timeouts: Timeouts
    open_connections: set[BaseConnection]
    free_lasting_connections: int
    """How many more connections may stay open, given the limit on open files."""
    closing_connections = False
    """Whether the server is about to stop, so that each response closes its connection."""
    _cached_default_headers: list[Header] | None = None
    _cached_default_lines = b""

    def default_header_lines(self, headers: list[Header]) -> bytes:
        """Returns the encoded headers that every response has. They are cached until uvicorn
        replaces the list, which it does every second."""
        if headers is not self._cached_default_headers:
            self._cached_default_headers = headers
            self._cached_default_lines = b"".join(b"%s: %s\r\n" % each for each in headers)
        return self._cached_default_lines


class BaseConnection(ABC):
    """A connection's deadlines, and its share of the open files. Use it only on the event loop.

    A deadline has no timer of its own. Instead, the server calls `enforce_deadlines` periodically.
    """

    config: BrokerConfig
    transport: asyncio.Transport
    is_lasting = False
    """Whether the connection may wait in a long poll, and stay open after a response."""
    deadline = 0.0
    """The loop time at which the connection times out, or 0 if it has no deadline."""
    reading_header = False
    """Whether a request has begun whose header is not complete yet."""
    request_began_at = 0.0
    unsent_bytes = 0
    """The size of the write buffer when `enforce_deadlines` last ran."""
    last_write_progress_at = 0.0
    """The loop time at which the client was last seen to be reading, or to have nothing to read.
    The stall timeout counts from this time."""

    def register(self, now: float) -> None:
        """Prepares a new connection's transport, and starts the timeout for its first header."""
        self.config.open_connections.add(self)
        # The broker needs to know when the operating system has accepted a whole response. With a
        # limit of 0, asyncio calls `resume_writing` only once its buffer is empty.
        self.transport.set_write_buffer_limits(0)
        self.deadline = now + self.config.timeouts.header
        client_socket = self.transport.get_extra_info("socket")
        if client_socket is not None:
            # Some responses take two writes, and Nagle's algorithm would delay the second.
            with suppress(OSError):
                client_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def unregister(self) -> None:
        self.config.open_connections.discard(self)
        if self.is_lasting:
            self.config.free_lasting_connections += 1

    def try_to_become_lasting(self) -> bool:
        if not self.is_lasting and self.config.free_lasting_connections > 0:
            self.config.free_lasting_connections -= 1
            self.is_lasting = True
        return self.is_lasting

    def must_close_after_response(self) -> bool:
        # A stopping server turns keep-alive off on its existing connections. But this connection
        # may have been accepted just afterwards, so check here too.
        return self.config.closing_connections or self.config.broker.stopping or not self.is_lasting

    def enforce_deadlines(self, now: float) -> None:
        """Ends the connection if a deadline has passed or the client has stopped reading."""
        if self.deadline and now >= self.deadline:
            self.handle_deadline(now)
        # Abort the connection if the client has stopped reading. This check also runs after
        # `transport.close`, which would otherwise wait forever to send the buffered data.
        previously_unsent = self.unsent_bytes
        self.unsent_bytes = self.transport.get_write_buffer_size()
        if not previously_unsent or self.unsent_bytes < previously_unsent:
            self.last_write_progress_at = now
        elif now - self.last_write_progress_at >= self.config.timeouts.stall:
            self.transport.abort()

    @abstractmethod
    def handle_deadline(self, now: float) -> None:
        """Handles a deadline that has passed, according to what the connection was waiting for."""

    def encode_error_response(self, status: int, message: str, default_lines: bytes = b"") -> bytes:
        body = encode(ErrorBody(InvalidArgument.code, message))
        headers = (
            JSON_CONTENT_TYPE,
            (b"content-length", b"%d" % len(body)),
            (b"connection", b"close"),
            *self.config.broker.cors.headers,
        )
        status_line = f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\n".encode()
        lines = b"".join(b"%s: %s\r\n" % header for header in headers)
        return status_line + default_lines + lines + b"\r\n" + body
