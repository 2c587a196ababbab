"""HTTP/1.1 client connections with keep-alive, and their pool.

A request ends with a complete response, or with a result that says whether the server may have
received it. Threads use `HttpClientConnection`; async clients reuse only its parser,
`ResponseReader`.
"""

from __future__ import annotations

import select
import socket
import sys
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import urlsplit

import httptools
import msgspec

if TYPE_CHECKING:
    import ssl

MAX_IDLE_SECONDS: Final = 30.0
"""How long an idle connection may still be reused. Brokers keep one open for 120 s, but a proxy or
firewall may silently drop it sooner."""
_MAX_SINGLE_WRITE: Final = 64 * 1024
_READ_SIZE: Final = 64 * 1024
_MAX_HEADER_BYTES: Final = 64 * 1024


class Response(msgspec.Struct, frozen=True):
    """A complete HTTP response. Header names are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class ResponseNotReceived(NamedTuple):
    """The request was sent, but no response arrived, so its outcome is unknown."""

    reason: str


class RequestNotSent(NamedTuple):
    """The server cannot have received the whole request, so it was not executed."""

    reason: str


AttemptResult = Response | ResponseNotReceived | RequestNotSent

CUT_OFF: Final = ResponseNotReceived("the response was cut off, or has no length")
"""The connection closed before the response was complete. A response without a length counts as cut
off too, because brokers always send a length."""
TIMED_OUT: Final = ResponseNotReceived("timed out waiting for the response")


class Origin:
    """A server's address, and the base path and headers that all requests to it share."""

    def __init__(
        self, base_url: str, headers: Mapping[str, str], tls: ssl.SSLContext | None
    ) -> None:
        parts = urlsplit(base_url)
        self.host = parts.hostname or ""
        self.port = parts.port or (80 if tls is None else 443)
        self.tls = tls
        lines = [f"{name}: {value}" for name, value in {"Host": parts.netloc, **headers}.items()]
        # Build a %-format string that takes a request's path and body length. A literal "%" in the
        # URL or the headers must be doubled.
        base_path = parts.path.replace("%", "%%")
        fixed_headers = "\r\n".join(lines).replace("%", "%%")
        self._head_template = (
            f"POST {base_path}%s HTTP/1.1\r\n{fixed_headers}\r\nContent-Length: %d\r\n\r\n"
        )

    def encode_request(self, path: str, body: bytes) -> tuple[bytes, ...]:
        """Returns a POST request as the byte strings to write. A small request is a single string,
        because each write wakes the server."""
        head = (self._head_template % (path, len(body))).encode()
        return (head + body,) if len(body) <= _MAX_SINGLE_WRITE else (head, body)


class ResponseReader:
    """Parses the responses on one connection. The `on_` methods are the callbacks of
    `httptools`."""

    def __init__(self) -> None:
        self._parser = httptools.HttpResponseParser(self)
        self._headers: dict[str, str] = {}
        self._body: list[bytes] = []
        self._non_body_bytes = 0
        """The bytes received since the last piece of a body or the end of the last response.
        `feed` uses this count to limit the size of the headers."""
        self._response: Response | None = None
        self.reusable = False
        """Whether the connection can take another request after the latest response."""

    def feed(self, data: bytes) -> Response | None:
        """Parses more data, and returns the response once it is complete. Raises ValueError for
        invalid HTTP."""
        self._non_body_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserCallbackError as error:
            # A signal handler raised inside a callback, so raise its exception unwrapped.
            raise error.__context__ or error from None
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.reusable = False
            # Invalid data after a complete response spoils only the connection, not the response.
            if self._response is None:
                raise ValueError(f"no HTTP: {error}") from None
        if self._non_body_bytes > _MAX_HEADER_BYTES:
            raise ValueError("the response headers are too large")
        response, self._response = self._response, None
        return response

    def on_message_begin(self) -> None:
        if self._response is not None:
            self.reusable = False  # a second response to one request: the connection is out of step

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name.decode("latin-1").lower()] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        self.reusable = self._response is None and self._parser.should_keep_alive()

    def on_body(self, data: bytes) -> None:
        self._body.append(data)
        self._non_body_bytes = 0

    def on_message_complete(self) -> None:
        status = self._parser.get_status_code()
        if self._response is None and status >= 200:  # ignore interim 1xx responses
            self._response = Response(status, self._headers, b"".join(self._body))
        self._headers, self._body, self._non_body_bytes = {}, [], 0


class HttpClientConnection:
    """A connection to a server, for one thread and one request at a time. It can `connect` again
    after `close`."""

    def __init__(self, origin: Origin, timeout: float | None = None) -> None:
        self._origin = origin
        self._reader = ResponseReader()
        self.timeout = timeout
        """The timeout for connecting, in seconds."""
        self.sock: socket.socket | None = None

    def connect(self) -> None:
        """Opens the connection. Raises OSError."""
        origin = self._origin
        self._reader = ResponseReader()
        self.sock = socket.create_connection((origin.host, origin.port), self.timeout)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if origin.tls is not None:
            self.sock = origin.tls.wrap_socket(self.sock, server_hostname=origin.host)

    def send_request(self, path: str, body: bytes) -> None:
        """Sends a whole request. Raises OSError."""
        assert self.sock is not None
        for piece in self._origin.encode_request(path, body):
            self.sock.sendall(piece)

    def read_response(self) -> Response | ResponseNotReceived:
        """Reads the response to the request that was sent, or returns `ResponseNotReceived`."""
        assert self.sock is not None
        try:
            while data := self.sock.recv(_READ_SIZE):
                response = self._reader.feed(data)
                if response is not None:
                    if not self._reader.reusable:
                        self.close()
                    return response
        except TimeoutError as error:
            if is_signal_timeout(error):
                raise
            return TIMED_OUT
        except (OSError, ValueError, MemoryError) as error:
            return ResponseNotReceived(f"the connection broke ({describe_network_error(error)})")
        return CUT_OFF

    def close(self) -> None:
        sock, self.sock = self.sock, None
        if sock is not None:
            sock.close()


def is_signal_timeout(error: Exception) -> bool:
    """Whether this is a TimeoutError from the application's signal handler, such as an alarm, which
    must propagate. A socket's own timeout is recognized by its `errno`, or by "timed out" in its
    message."""
    return isinstance(error, TimeoutError) and error.errno is None and "timed out" not in str(error)


def describe_network_error(error: Exception) -> str:
    return (isinstance(error, OSError) and error.strerror) or str(error) or type(error).__name__


class IdleConnections:
    """Idle keep-alive connections to one server; the most recently used is taken first. It is not
    thread-safe, so callers must hold a lock."""

    def __init__(self) -> None:
        self._idle: list[tuple[HttpClientConnection, float]] = []
        """Each connection with the monotonic time at which it became idle, oldest first."""

    def __len__(self) -> int:
        return len(self._idle)

    def put(self, connection: HttpClientConnection) -> None:
        """Keeps a connection for reuse, unless it is closed."""
        if connection.sock is not None:
            self._idle.append((connection, time.monotonic()))

    def take(self) -> HttpClientConnection | None:
        """Returns a reusable connection, or None. It closes connections that were idle for too
        long, and those that the server has closed, which makes their sockets readable."""
        while self._idle:
            connection, idle_since = self._idle.pop()
            sock = connection.sock
            if (
                sock is not None
                and time.monotonic() - idle_since < MAX_IDLE_SECONDS
                and not _readable(sock)
            ):
                return connection
            connection.close()
        return None

    def close(self) -> None:
        while self._idle:
            self._idle.pop()[0].close()


def _readable(sock: socket.socket) -> bool:
    if sys.platform != "win32" and hasattr(select, "poll"):
        poll = select.poll()
        poll.register(sock, select.POLLIN)
        return bool(poll.poll(0))
    return bool(select.select([sock], [], [], 0)[0])
