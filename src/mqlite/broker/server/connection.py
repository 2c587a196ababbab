"""One HTTP connection: parses requests and writes responses.

uvicorn has no limit for a header, makes a task for what needs none, and reads nothing while
a request waits behind another.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from contextlib import suppress
from typing import Any, Final
from urllib.parse import unquote

import httptools
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, RequestResponseCycle

from mqlite.broker.asgi import BODY, RESPOND, Header
from mqlite.broker.server.connection_limits import Backpressure, Bounded, abandon
from mqlite.broker.server.fast_path import DirectCall, DirectHeader

MAX_HEADER_BYTES: Final = 1024 * 1024
_HEADER_LINES: Final = 5000  # parsed, a short one takes twenty times its size
_PIPELINE: Final = 8  # with so many requests waiting, no more are parsed
_PARSED_AT_ONCE: Final = 16 * 1024  # the parser cannot be stopped within what it is given
_KNOWN_HEADERS: Final = 4  # a worker receives, settles, renews and sends
_SMALL_BODY: Final = 64 * 1024  # above it uvicorn has paused reading, which receiving resumes
_UPGRADE: Final = (b"upgrade", b"http2-settings")


class HttpConnection(Bounded):
    """Belongs to the event loop; the server calls `check` every `Timeouts.sweep`."""

    flow: Backpressure
    waiting = False
    direct: DirectHeader | None = None
    direct_cycle: RequestResponseCycle | None = None
    arrived: tuple[DirectHeader, RequestResponseCycle, bytearray] | None = None
    at_rest = False
    """Whether the last request had a header that is `known`, and nothing came behind it."""
    between = single = False
    """Whether a request may begin at what is read next, and whether one has, with no other."""
    delivery: asyncio.Future[bool] | None = None
    began = 0.0
    header_bytes = 0

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.flow = Backpressure(transport)
        self.direct_body = bytearray()
        self.known: deque[DirectHeader] = deque(maxlen=_KNOWN_HEADERS)
        # So writing is paused for as long as the system has not taken all of an answer.
        transport.set_write_buffer_limits(0)
        self.due = self.loop.time() + self.timeouts.header
        peer = transport.get_extra_info("socket")
        if peer is not None:
            # Some answers go out in two writes, and Nagle would hold back the second.
            with suppress(OSError):
                peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def data_received(self, data: bytes) -> None:
        if self.deaf:
            self.go_on_lingering()
            return
        if self.at_rest and self.cycle.response_complete:
            for known in self.known:
                body = known.body_of(data)
                if body is not None:
                    last = self.config.parting or known.broker.stopping
                    cycle = self._take_up_directly(known, not last)
                    # Who asks twice in a row has the broker to itself, as a rule.
                    self._answer_directly(known, cycle, body, known.broker.last_caller == id(self))
                    return
        self.at_rest = False
        unread = self.cycle is not None and self.cycle.more_body
        self.between, self.single = not (self.reading_header or unread), False
        try:
            self._read(data)
        except httptools.HttpParserError:
            self._open_cycle_after_all()
            self.refuse(400, "the request is not valid HTTP")
        self._open_cycle_after_all()
        if self.arrived is not None:
            self._begin_directly(data, *self.arrived)
        self._start()
        self.header_bytes += len(data)
        if self.header_bytes > MAX_HEADER_BYTES:
            self.refuse(431, f"a header or trailer is larger than {MAX_HEADER_BYTES} bytes")

    def _read(self, data: bytes) -> None:
        at = 0
        while at < len(data) and not self.deaf:
            if len(self.pipeline) >= _PIPELINE:
                self.flow.hold(data[at:])
                return
            try:
                self.parser.feed_data(data[at : at + _PARSED_AT_ONCE])
                at += _PARSED_AT_ONCE
            except httptools.HttpParserUpgrade as offer:
                self._decline()
                at += offer.args[0]
            if self.headers and len(self.headers) > _HEADER_LINES:
                self._open_cycle_after_all()
                self.refuse(431, f"a header or trailer has more than {_HEADER_LINES} lines")

    def _decline(self) -> None:
        """Read the header of a request that offers an upgrade again, without the offer: the
        parser takes its body for another protocol. (Java's HTTP client offers h2c with every
        request.)"""
        method = self.parser.get_method()
        if method == b"CONNECT":
            self.refuse(400, "CONNECT is not served")
            return
        kept = [header for header in self.headers if header[0] not in _UPGRADE]
        lines = b"".join(b"%s: %s\r\n" % header for header in kept)
        version = self.parser.get_http_version().encode()
        self.parser = httptools.HttpRequestParser(self)
        self.parser.feed_data(b"%s %s HTTP/%s\r\n%s\r\n" % (method, self.url, version, lines))

    def on_message_begin(self) -> None:
        super().on_message_begin()
        self.single, self.between = self.between, False
        self.reading_header = True
        self.header_bytes = 0
        self.began = self.loop.time()
        self.due = self.began + self.timeouts.header

    def on_headers_complete(self) -> None:
        if self.parser.should_upgrade():
            return  # it is read again, see _decline
        self.reading_header = False
        self.due = self.began + self.timeouts.request
        idle = self.cycle is None or self.cycle.response_complete
        scope: Any = self.scope
        scope["method"] = self.parser.get_method().decode()
        scope["path"] = self.url.decode("latin-1")
        scope[RESPOND] = self._respond
        if idle and not self.expect_100_continue:
            self.direct = DirectHeader.of(self.config.broker, scope)
        if self.direct is None:
            self._open_cycle()
        self.headers = []  # for a trailer, which must not say who sends what it follows

    def _open_cycle(self) -> None:
        """For a request that is not answered directly, or not yet."""
        scope: Any = self.scope
        url = httptools.parse_url(self.url)
        scope["http_version"] = self.parser.get_http_version()
        scope["path"] = unquote(url.path.decode("ascii"))
        scope["raw_path"] = url.path
        scope["query_string"] = url.query or b""
        scope[BODY] = self._whole_body
        before, cycle = self.cycle, self._new_cycle()
        self.cycle = cycle
        if before is None or before.response_complete:
            self._take_up(cycle)
            return
        self.pipeline.appendleft((cycle, self.app))
        self.flow.resume_reading()  # while it is paused nobody notices that the client has gone

    def _open_cycle_after_all(self) -> None:
        """Open the cycle of a request that was thought to be answered directly."""
        if self.direct is not None:
            self.direct = None
            self._open_cycle()
            body, self.direct_body = self.direct_body, bytearray()
            if body:
                super().on_body(bytes(body))

    def on_body(self, body: bytes) -> None:
        self.header_bytes = 0  # from here on a trailer's
        if self.direct is None:
            super().on_body(body)
        else:
            self.direct_body += body
            if len(self.direct_body) > _SMALL_BODY:
                self._open_cycle_after_all()

    def on_message_complete(self) -> None:
        if self.parser.should_upgrade():
            return
        if self.direct is not None:
            header, self.direct = self.direct, None
            body, self.direct_body = self.direct_body, bytearray()
            self.arrived = header, self._take_up_directly(header, self._stays_open()), body
            return
        super().on_message_complete()
        answered = self.cycle.response_complete
        self.due = self.loop.time() + self.timeouts.idle if answered else 0.0

    def _take_up_directly(self, header: DirectHeader, stays_open: bool) -> RequestResponseCycle:
        """It is the turn of a request that needs no cycle of its own: making one, and its scope, is
        a tenth of the work (measured)."""
        cycle = self.direct_cycle
        if cycle is None:
            # For all requests of the connection that are begun so: it has no more than one of
            # them at a time.
            cycle = self.direct_cycle = self._new_cycle()
            cycle.more_body = False
        cycle.scope = header.scope  # type: ignore[assignment]  # uvicorn's own type of it
        cycle.keep_alive = stays_open
        cycle.response_started = cycle.response_complete = False
        self.cycle = self.running = cycle
        self.due = 0.0
        return cycle

    def _begin_directly(
        self, data: bytes, header: DirectHeader, cycle: RequestResponseCycle, body: bytearray
    ) -> None:
        """Begin a request that is here as a whole, at the end of `data`."""
        self.arrived = None
        if self.single and cycle.keep_alive and header.learn(data, body):
            self.known.appendleft(header)
            self.at_rest = True
        self._answer_directly(header, cycle, body)

    def _answer_directly(
        self,
        header: DirectHeader,
        cycle: RequestResponseCycle,
        body: bytes | bytearray,
        alone: bool = False,
    ) -> None:
        header.broker.last_caller = id(self)
        receive: Any = cycle.receive
        DirectCall(header, receive, self._start_task).begin(body, alone)

    def _stays_open(self) -> bool:
        """Whether the connection is kept after the answer."""
        # The connection may have come too late for `shutdown`.
        if self.config.parting or self.config.broker.stopping:
            return False
        return self.parser.get_http_version() != "1.0" and self.parser.should_keep_alive()

    def _new_cycle(self) -> RequestResponseCycle:
        return RequestResponseCycle(
            scope=self.scope,
            transport=self.transport,
            flow=self.flow,
            logger=self.logger,
            access_logger=self.access_logger,
            access_log=False,
            default_headers=self.server_state.default_headers,
            message_event=asyncio.Event(),
            expect_100_continue=self.expect_100_continue,
            keep_alive=self._stays_open(),
            on_response=self.on_response_complete,
        )

    def _take_up(self, cycle: RequestResponseCycle) -> None:
        """It is this request's turn. Not started yet: what is here of it may turn out to be all
        of it."""
        self.running = cycle
        self.waiting = True

    def _start(self) -> None:
        """Start the request whose turn it is, if that has not happened. Always in a task: answered
        directly, each request of a pipeline would start the next one deeper in the stack."""
        if self.waiting:
            self.waiting = False
            self._start_task(self.app)

    def _start_task(self, app: Any) -> None:
        """Let an ASGI application answer the running request."""
        cycle = self.running
        assert cycle is not None
        self.direct_cycle = None  # uvicorn answers by a cycle once
        task = self.loop.create_task(cycle.run_asgi(app))
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def on_response_complete(self) -> None:
        """uvicorn's, with the sweep's deadline in place of a timer for every request."""
        self.server_state.total_requests += 1
        if self.transport.is_closing():
            return
        self.flow.resume_reading()
        if self.pipeline:
            self._take_up(self.pipeline.pop()[0])
            self._start()
            if self.flow.unparsed and len(self.pipeline) < _PIPELINE:
                self.data_received(self.flow.release())
        elif not self.due:  # else the next request is being read already
            self.due = self.loop.time() + self.timeouts.idle
        self.finish_refusal()

    def _whole_body(self) -> bytes | None:
        """`Whole` for the running request: spares it the wait for an event that is set."""
        cycle = self.running
        if cycle is None or cycle.more_body or cycle.disconnected or len(cycle.body) > _SMALL_BODY:
            return None
        body, cycle.body = bytes(cycle.body), bytearray()
        cycle.message_event.clear()
        return body

    def _respond(
        self, status: int, headers: list[Header], body: bytes
    ) -> bool | asyncio.Future[bool]:
        """`Respond` for the running request: what uvicorn does in two events, without
        looking at each header for what ours never hold."""
        cycle = self.running
        if cycle is None or cycle.disconnected:
            return False
        if self.transport.is_closing():
            abandon(cycle)
            return False
        lines = [STATUS_LINE[status], self.config.default_lines(self.server_state)]
        for name, value in headers:
            lines += (name, b": ", value, b"\r\n")
        if not cycle.keep_alive:
            lines.append(b"connection: close\r\n")
        lines.append(b"\r\n")
        if cycle.scope["method"] == "HEAD":
            body = b""
        if len(body) <= _SMALL_BODY:
            lines.append(body)
            body = b""
        cycle.response_started = True
        cycle.waiting_for_100_continue = False
        self.transport.write(b"".join(lines))
        if body:
            self.transport.write(body)
        if self.transport.is_closing():  # it was not there to be written to
            abandon(cycle)
            return False
        if self.flow.write_paused:
            self.delivery = self.loop.create_future()
            self.delivery.add_done_callback(self._cut_off)
            return self.delivery
        self._answered(cycle)
        return True

    def _cut_off(self, delivery: asyncio.Future[bool]) -> None:
        """Who gives up waiting takes the answer for undelivered: so it must be."""
        if delivery.cancelled():
            self.transport.abort()

    def resume_writing(self) -> None:
        """The system has taken all that was written."""
        super().resume_writing()
        delivery, self.delivery = self.delivery, None
        if delivery is not None and self.running is not None:
            self._answered(self.running)
            _tell(delivery, True)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        delivery, self.delivery = self.delivery, None
        if delivery is not None:
            _tell(delivery, False)

    def _answered(self, cycle: RequestResponseCycle) -> None:
        cycle.response_complete = True
        cycle.message_event.set()
        if not cycle.keep_alive:
            self.close_after_answer(unread=cycle.more_body)
        cycle.on_response()


def _tell(delivery: asyncio.Future[bool], delivered: bool) -> None:
    if not delivery.done():  # else whoever waited was cancelled
        delivery.set_result(delivered)
