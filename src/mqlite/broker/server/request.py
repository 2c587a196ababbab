"""One request and its response, as an ASGI application sees them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from email.utils import formatdate
from functools import cached_property, lru_cache
from http import HTTPStatus
from typing import Final, Protocol

from mqlite.broker.app import LOGGER
from mqlite.broker.asgi import TEXT_CONTENT_TYPE, Event, Header, Receive, Scope, Send

Application = Callable[[Scope, Receive, Send], Awaitable[None]]

CLOSE_FIELD: Final[Header] = (b"connection", b"close")
LINE_BYTES: Final = 160
"""The memory of a parsed line, apart from its text."""
_REQUEST_BYTES: Final = 1024
"""The memory of a parsed request, apart from its lines."""
_CHUNKED_FIELD: Final[Header] = (b"transfer-encoding", b"chunked")
_STATUSES_WITHOUT_BODY: Final = (204, 304)
_FAILURE_TEXT: Final = b"Internal Server Error"
_CHECKED_FIELDS: Final = frozenset((b"host", b"expect", b"transfer-encoding"))
_PHRASES: Final = {status.value: status.phrase for status in HTTPStatus}


def encode_header(status: int, fields: list[Header]) -> bytes:
    """Returns a response up to its body. The fields are not checked, so the broker must encode any
    text of a user that it puts into one."""
    parts = [_status_and_date_lines(status, int(time.time()))]
    for name, value in fields:
        parts += (name, b": ", value, b"\r\n")
    parts.append(b"\r\n")
    return b"".join(parts)


@lru_cache(maxsize=16)
def _status_and_date_lines(status: int, now_s: int) -> bytes:
    date = formatdate(now_s, usegmt=True)
    return f"HTTP/1.1 {status} {_PHRASES.get(status, '')}\r\ndate: {date}\r\n".encode()


class Refused(Exception):
    """The server refuses a request. The arguments are the status and the message."""


class RequestCarrier(Protocol):
    """What a request needs of its `HttpConnection`, whose module imports this one."""

    transport: asyncio.Transport
    is_half_closed: bool

    def write(self, data: bytes, body: bytes = b"") -> bool | asyncio.Future[bool]: ...
    def resume_reading(self) -> None: ...
    def on_response_complete(self) -> None: ...


class HttpRequest:
    """Holds a request's body, and writes its response. Use it only on the event loop.

    The defaults describe a request whose body has been read. They are class attributes, so that the
    fast path can afford a new object for each request.
    """

    body: bytearray | None = None
    """What has arrived of the body and was not read yet. None once it has been read to its end."""
    more_body = False
    """Whether part of the body has yet to arrive."""
    expects_continue = False
    """Whether the client waits for `100 Continue` before it sends the body."""
    response_started = False
    is_over = False
    """Whether the response has been delivered, or never will be."""
    _sends_body = True
    _sends_chunks = False
    _changed: asyncio.Event | None = None
    """What `receive` waits for. Most requests never wait, so it is created on demand."""

    def __init__(self, connection: RequestCarrier, scope: Scope, keep_alive: bool) -> None:
        self._connection = connection
        self.scope = scope
        self.keep_alive = keep_alive
        """Whether the connection stays open after the response."""

    @cached_property
    def header_memory(self) -> int:
        """The estimated size of the parsed header."""
        scope = self.scope
        lines = sum(len(name) + len(value) + LINE_BYTES for name, value in scope["headers"])
        return _REQUEST_BYTES + 2 * (len(scope["raw_path"]) + len(scope["query_string"])) + lines

    def check_header(self) -> None:
        """Checks the header that has just been parsed, and prepares for the body that may follow.
        Raises Refused."""
        self.body, self.more_body = bytearray(), True
        is_http_1_1 = self.scope["http_version"] == "1.1"
        hosts = 0
        codings: list[bytes] = []
        for name, value in self.scope["headers"]:
            if name not in _CHECKED_FIELDS:
                continue
            if name == b"host":
                hosts += 1
            elif name == b"transfer-encoding":
                codings += value.lower().replace(b",", b" ").split()
            elif value.lower() == b"100-continue":
                self.expects_continue = is_http_1_1
        if hosts != 1 and (hosts or is_http_1_1):
            raise Refused(400, "the request must have exactly one Host header")
        if codings and codings != [b"chunked"]:
            # Unless chunked comes last, the body's end is unknown (RFC 9112, 6.3).
            status = 501 if codings[-1] == b"chunked" else 400
            raise Refused(status, "the only supported Transfer-Encoding is chunked")

    def wake(self) -> None:
        """Makes a waiting `receive` check the request again."""
        if self._changed is not None:
            self._changed.set()

    def end(self) -> None:
        """Marks the request as over, so that `receive` reports a disconnect."""
        self.is_over = True
        self.wake()

    async def run(self, app: Application) -> None:
        """Lets an application handle the request. If it fails, the connection closes."""
        try:
            await app(self.scope, self.receive, self.send)
            if not self.is_over:
                raise RuntimeError("the response was not finished")
        except BaseException as error:
            transport = self._connection.transport
            # A stopping server closes the connections, and then cancels their tasks.
            if isinstance(error, Exception) or not transport.is_closing():
                LOGGER.exception("unexpected failure of %r", self.scope["path"])
            if self.response_started:
                transport.close()
            else:
                self.keep_alive = False
                length = (b"content-length", b"%d" % len(_FAILURE_TEXT))
                self.respond(500, [TEXT_CONTENT_TYPE, length], _FAILURE_TEXT)

    async def receive(self) -> Event:
        """ASGI's `receive`. After the body, it waits until the request is over, or the client has
        closed its sending half."""
        if self.expects_continue and not (self.response_started or self.is_over):
            self.expects_continue = False
            self._connection.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        while not self.is_over:
            self._connection.resume_reading()
            body, more_body = self.body, self.more_body
            if body is not None and (body or not more_body):
                self.body = bytearray() if more_body else None
                return {"type": "http.request", "body": bytes(body), "more_body": more_body}
            if self._connection.is_half_closed:
                break
            self._changed = self._changed or asyncio.Event()
            self._changed.clear()
            await self._changed.wait()
        return {"type": "http.disconnect"}

    def respond(
        self, status: int, fields: list[Header], body: bytes
    ) -> bool | asyncio.Future[bool]:
        """Sends a whole response. The type `Respond` explains the result."""
        header = self._start_response(status, fields)
        return self._write_last(header, body if self._sends_body else b"")

    async def send(self, event: Event) -> None:
        """ASGI's `send`. It returns once the operating system has accepted the data."""
        is_start = event["type"] == "http.response.start"
        if is_start == self.response_started:
            raise RuntimeError(f"{event['type']} is out of order")
        is_last = not (is_start or event.get("more_body"))
        if is_start:
            status, fields = event["status"], [*event.get("headers", ())]
            self._sends_chunks = self._needs_chunks(status, fields)
            data = self._start_response(status, fields)
        else:
            data = self._encode_body_part(event.get("body", b""), is_last=is_last)
        if not self.is_over:
            delivered = self._write_last(data, b"") if is_last else self._connection.write(data)
            if not isinstance(delivered, bool):
                await delivered

    def _needs_chunks(self, status: int, fields: list[Header]) -> bool:
        """Whether the response has a body of unknown length. HTTP/1.0 has no chunks, so there,
        closing the connection ends such a body."""
        return (
            self.scope["http_version"] == "1.1"
            and self.scope["method"] != "HEAD"
            and status not in _STATUSES_WITHOUT_BODY
            and all(name != b"content-length" for name, _ in fields)
        )

    def _encode_body_part(self, part: bytes, *, is_last: bool) -> bytes:
        if not self._sends_chunks:
            return part if self._sends_body else b""
        # An empty chunk ends the body, so an empty part gets no chunk.
        chunk = b"%x\r\n%s\r\n" % (len(part), part) if part else b""
        return chunk + b"0\r\n\r\n" if is_last else chunk

    def _start_response(self, status: int, fields: list[Header]) -> bytes:
        """Returns the encoded header of the response."""
        self.response_started = True
        if self.scope["method"] == "HEAD":
            self._sends_body = False
        if self.expects_continue and self.more_body:  # The client may never send the body.
            self.keep_alive = False
        if not self.keep_alive:
            fields = [*fields, CLOSE_FIELD]
        if self._sends_chunks:
            fields = [*fields, _CHUNKED_FIELD]
        return encode_header(status, fields)

    def _write_last(self, data: bytes, body: bytes) -> bool | asyncio.Future[bool]:
        """Writes the end of the response. Once that is delivered, the next request may start."""
        delivered = not self.is_over and self._connection.write(data, body)
        if isinstance(delivered, bool):
            self._finish()
        else:
            delivered.add_done_callback(self._finish)
        return delivered

    def _finish(self, flushed: asyncio.Future[bool] | None = None) -> None:
        if not self.is_over:
            self.end()
            self._connection.on_response_complete()
