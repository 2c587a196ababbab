"""One HTTP connection: parses requests and writes responses.

This extends uvicorn's protocol class to fix three shortcomings: uvicorn has no limit on header
size, creates a task for every request, and stops reading while a pipelined request waits.

A cycle is uvicorn's object for one request and its response. A direct request is one that is served
on the fast path (`fast_path.py`), without a task or a cycle of its own. A header is the whole part
of a request before its body, and a trailer is the fields that may follow a chunked body.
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

from mqlite.broker.asgi import BUFFERED_BODY_SCOPE_KEY, RESPOND_SCOPE_KEY, Header
from mqlite.broker.server.connection_limits import (
    Backpressure,
    LimitedConnection,
    signal_disconnect,
)
from mqlite.broker.server.fast_path import FastPathCall, FastPathHeader

MAX_HEADER_BYTES: Final = 1024 * 1024
# Lines are limited as well as bytes, because a short line takes twenty times its size once parsed.
_MAX_HEADER_LINES: Final = 5000
_MAX_PIPELINED: Final = 8  # Parsing pauses while this many pipelined requests wait.
# The parser cannot be paused during a call, so it gets the data in chunks of this size.
_PARSE_CHUNK_BYTES: Final = 16 * 1024
# One header for each kind of request that a worker makes: receive, settle, renew and send.
_MAX_CACHED_HEADERS: Final = 4
# uvicorn pauses reading once it has buffered more of a request body than this, until the ASGI
# `receive` function is called. So only bodies up to this size can bypass `receive`. The same limit
# decides whether a response's body is sent in one write with its header.
_SMALL_BODY_BYTES: Final = 64 * 1024
_UPGRADE_HEADERS: Final = (b"upgrade", b"http2-settings")


class HttpConnection(LimitedConnection):
    """An HTTP/1.1 connection with a fast path. Use it only on the event loop.

    The parser calls the `on_*` methods from `on_message_begin` to `on_message_complete` as it reads
    a request. These attributes are inherited:

    - `cycle`: the newest request. Its `more_body` is true until its body has arrived completely.
    - `running_cycle`: the request that is being handled.
    - `pipeline`: the requests that wait for `running_cycle` to finish, newest first.
    - `due`: the loop time at which the connection times out, or 0 if it has no deadline.
    """

    flow: Backpressure
    start_pending = False
    """Whether `running_cycle` is set to a request whose task has not been started yet."""
    fast_path_header: FastPathHeader | None = None
    """The header of the direct request whose body is being read."""
    fast_path_cycle: RequestResponseCycle | None = None
    """The cycle that this connection's direct requests reuse, once it has been created."""
    received_fast_path_request: tuple[FastPathHeader, RequestResponseCycle, bytearray] | None = None
    """The header, cycle and body of a direct request that has arrived completely. The request
    starts once the available data is parsed."""
    can_skip_parser = False
    """Whether the parser is between two requests, and the last one had a cached header. Only then
    may new data be compared with `cached_headers` instead of being parsed."""
    data_began_between_requests = False
    """True if the current `data_received` call began between two requests, until the parser finds
    the start of one. It is used only to compute `data_is_single_request`."""
    data_is_single_request = False
    """Whether the data of the current `data_received` call starts with a request, and no second
    request begins in it. Only then can the header be cut from that data and cached."""
    response_flushed: asyncio.Future[bool] | None = None
    """Set while part of a response is still buffered. The future's result is True once the
    operating system has accepted the rest, and False if the connection is lost."""
    request_began_at = 0.0
    header_bytes = 0
    """The bytes received since the request began or since the last piece of its body. This
    approximates the size of its header or trailer, which `MAX_HEADER_BYTES` limits."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.flow = Backpressure(transport)
        self.fast_path_body = bytearray()
        """The body of the direct request that is being read, as far as it has arrived."""
        self.cached_headers: deque[FastPathHeader] = deque(maxlen=_MAX_CACHED_HEADERS)
        """The headers of recent direct requests, newest first."""
        # With a limit of 0, writing stays paused until the operating system has accepted the whole
        # response.
        transport.set_write_buffer_limits(0)
        self.due = self.loop.time() + self.timeouts.header
        client_socket = transport.get_extra_info("socket")
        if client_socket is not None:
            # Some responses take two writes, and Nagle's algorithm would delay the second.
            with suppress(OSError):
                client_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def data_received(self, data: bytes) -> None:
        if self.ignoring_input:
            self.extend_linger()
            return
        # If the data is exactly one request with a cached header, run it without the parser.
        if self.can_skip_parser and self.cycle.response_complete:
            for cached in self.cached_headers:
                body = cached.body_if_header_matches(data)
                if body is not None:
                    closes_after = self.config.closing_connections or cached.broker.stopping
                    cycle = self._make_direct_running(cached, not closes_after)
                    # The last argument is `alone`: if the broker's previous direct request also
                    # came from this connection, there is probably no other client.
                    self._run_direct(
                        cached, cycle, body, cached.broker.last_fast_path_connection_id == id(self)
                    )
                    return
        self.can_skip_parser = False
        reading_body = self.cycle is not None and self.cycle.more_body
        self.data_began_between_requests, self.data_is_single_request = (
            not (self.reading_header or reading_body),
            False,
        )
        try:
            self._parse(data)
        except httptools.HttpParserError:
            self._leave_fast_path()
            self.refuse_request(400, "the request is not valid HTTP")
        # A direct request whose body is still incomplete continues as a normal one.
        self._leave_fast_path()
        if self.received_fast_path_request is not None:
            self._begin_direct(data, *self.received_fast_path_request)
        self._start()
        self.header_bytes += len(data)
        if self.header_bytes > MAX_HEADER_BYTES:
            self.refuse_request(431, f"a header or trailer is larger than {MAX_HEADER_BYTES} bytes")

    def _parse(self, data: bytes) -> None:
        """Feeds the data to the parser. If the pipeline fills up, the rest of the data is held back
        until `on_response_complete` has made room."""
        offset = 0
        while offset < len(data) and not self.ignoring_input:
            if len(self.pipeline) >= _MAX_PIPELINED:
                self.flow.hold_unparsed(data[offset:])
                return
            try:
                self.parser.feed_data(data[offset : offset + _PARSE_CHUNK_BYTES])
                offset += _PARSE_CHUNK_BYTES
            except httptools.HttpParserUpgrade as offer:
                self._decline_upgrade()
                offset += offer.args[0]  # The parser stopped this far into the chunk.
            if self.headers and len(self.headers) > _MAX_HEADER_LINES:
                self._leave_fast_path()
                self.refuse_request(
                    431, f"a header or trailer has more than {_MAX_HEADER_LINES} lines"
                )

    def _decline_upgrade(self) -> None:
        """Parses the header of an upgrade request again, without its upgrade fields. Otherwise the
        parser would treat the body as another protocol. Such requests must be served, because
        Java's HTTP client offers an upgrade to HTTP/2 (h2c) with every request."""
        method = self.parser.get_method()
        if method == b"CONNECT":
            self.refuse_request(400, "CONNECT is not served")
            return
        other_headers = [header for header in self.headers if header[0] not in _UPGRADE_HEADERS]
        lines = b"".join(b"%s: %s\r\n" % header for header in other_headers)
        version = self.parser.get_http_version().encode()
        self.parser = httptools.HttpRequestParser(self)
        self.parser.feed_data(b"%s %s HTTP/%s\r\n%s\r\n" % (method, self.url, version, lines))

    def on_message_begin(self) -> None:
        super().on_message_begin()
        # A second request in the same data finds `data_began_between_requests` false.
        self.data_is_single_request, self.data_began_between_requests = (
            self.data_began_between_requests,
            False,
        )
        self.reading_header = True
        self.header_bytes = 0
        self.request_began_at = self.loop.time()
        self.due = self.request_began_at + self.timeouts.header

    def on_headers_complete(self) -> None:
        if self.parser.should_upgrade():
            return  # `_decline_upgrade` parses the header again.
        self.reading_header = False
        self.due = self.request_began_at + self.timeouts.request
        idle = self.cycle is None or self.cycle.response_complete
        scope: Any = self.scope
        scope["method"] = self.parser.get_method().decode()
        # The fast path keeps the raw URL as the path; `_create_normal_cycle` decodes it.
        scope["path"] = self.url.decode("latin-1")
        scope[RESPOND_SCOPE_KEY] = self._respond
        if idle and not self.expect_100_continue:
            self.fast_path_header = FastPathHeader.for_request(self.config.broker, scope)
        if self.fast_path_header is None:
            self._create_normal_cycle()
        # Trailers go into a new list, so that they cannot add credentials to the request.
        self.headers = []

    def _create_normal_cycle(self) -> None:
        """Creates the cycle for a request that does not take the fast path. If an earlier request
        is still running, the new one waits in the pipeline."""
        scope: Any = self.scope
        url = httptools.parse_url(self.url)
        scope["http_version"] = self.parser.get_http_version()
        scope["path"] = unquote(url.path.decode("ascii"))
        scope["raw_path"] = url.path
        scope["query_string"] = url.query or b""
        scope[BUFFERED_BODY_SCOPE_KEY] = self._buffered_body
        previous_cycle, cycle = self.cycle, self._new_cycle()
        self.cycle = cycle
        if previous_cycle is None or previous_cycle.response_complete:
            self._make_running(cycle)
            return
        self.pipeline.appendleft((cycle, self.app))
        self.flow.resume_reading()  # A disconnect goes unnoticed while reading is paused.

    def _leave_fast_path(self) -> None:
        """Moves a request that was meant for the fast path to a normal cycle."""
        if self.fast_path_header is not None:
            self.fast_path_header = None
            self._create_normal_cycle()
            body, self.fast_path_body = self.fast_path_body, bytearray()
            if body:
                super().on_body(bytes(body))

    def on_body(self, body: bytes) -> None:
        self.header_bytes = 0  # From here on, this counts the bytes of the trailer.
        if self.fast_path_header is None:
            super().on_body(body)
        else:
            self.fast_path_body += body
            if len(self.fast_path_body) > _SMALL_BODY_BYTES:
                self._leave_fast_path()

    def on_message_complete(self) -> None:
        if self.parser.should_upgrade():
            return
        if self.fast_path_header is not None:
            header, self.fast_path_header = self.fast_path_header, None
            body, self.fast_path_body = self.fast_path_body, bytearray()
            self.received_fast_path_request = (
                header,
                self._make_direct_running(header, self._stays_open()),
                body,
            )
            return
        super().on_message_complete()
        responded = self.cycle.response_complete
        # The request has arrived, so the client has no deadline until it gets the response.
        self.due = self.loop.time() + self.timeouts.idle if responded else 0.0

    def _make_direct_running(
        self, header: FastPathHeader, stays_open: bool
    ) -> RequestResponseCycle:
        """Makes a direct request the running one, and returns its cycle. The cycle is reused,
        because creating a cycle and a scope would be a tenth of the request's work."""
        cycle = self.fast_path_cycle
        if cycle is None:
            # All direct requests of the connection share this cycle, because only one of them runs
            # at a time.
            cycle = self.fast_path_cycle = self._new_cycle()
            cycle.more_body = False
        cycle.scope = header.scope  # type: ignore[assignment]  # uvicorn has its own Scope type
        cycle.keep_alive = stays_open
        cycle.response_started = cycle.response_complete = False
        self.cycle = self.running_cycle = cycle
        self.due = 0.0
        return cycle

    def _begin_direct(
        self, data: bytes, header: FastPathHeader, cycle: RequestResponseCycle, body: bytearray
    ) -> None:
        """Starts a direct request that has arrived completely in `data`, and caches its header if
        possible."""
        self.received_fast_path_request = None
        # `try_cache_raw_header` saves the header's raw bytes, and returns False if it cannot.
        if (
            self.data_is_single_request
            and cycle.keep_alive
            and header.try_cache_raw_header(data, body)
        ):
            self.cached_headers.appendleft(header)
            self.can_skip_parser = True
        self._run_direct(header, cycle, body)

    def _run_direct(
        self,
        header: FastPathHeader,
        cycle: RequestResponseCycle,
        body: bytes | bytearray,
        alone: bool = False,
    ) -> None:
        """Runs a direct request. `alone` tells the store not to wait for other requests to commit
        together with this one."""
        header.broker.last_fast_path_connection_id = id(self)
        receive: Any = cycle.receive
        FastPathCall(header, receive, self._start_task).begin(body, alone)

    def _stays_open(self) -> bool:
        """Whether the connection stays open after the response."""
        # Check whether the server is stopping, because `shutdown` was never called on a connection
        # that was accepted during the shutdown.
        if self.config.closing_connections or self.config.broker.stopping:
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

    def _make_running(self, cycle: RequestResponseCycle) -> None:
        """Makes a request the running one, without starting it. `_start` does that after the
        available data is parsed, because the request's body may be complete by then."""
        self.running_cycle = cycle
        self.start_pending = True

    def _start(self) -> None:
        """Starts the running request, unless it has started already.

        This always uses a task. If pipelined requests took the fast path, each of them would start
        the next one recursively.
        """
        if self.start_pending:
            self.start_pending = False
            self._start_task(self.app)

    def _start_task(self, app: Any) -> None:
        """Starts a task in which an ASGI application handles the running request."""
        cycle = self.running_cycle
        assert cycle is not None
        self.fast_path_cycle = (
            None  # uvicorn cannot run a cycle twice, so it is no longer reusable.
        )
        task = self.loop.create_task(cycle.run_asgi(app))
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def on_response_complete(self) -> None:
        """Starts the next pipelined request, or the idle timeout. uvicorn's method starts a timer
        for that timeout after every request; this one only sets `due`, which the server checks
        periodically."""
        self.server_state.total_requests += 1
        if self.transport.is_closing():
            return
        self.flow.resume_reading()
        if self.pipeline:
            self._make_running(self.pipeline.pop()[0])
            self._start()
            if self.flow.unparsed and len(self.pipeline) < _MAX_PIPELINED:
                self.data_received(self.flow.take_unparsed())
        elif not self.due:  # If a deadline is set, the next request is already being read.
            self.due = self.loop.time() + self.timeouts.idle
        self.finish_refusal()

    def _buffered_body(self) -> bytes | None:
        """Returns the running request's body if it is small and complete, and otherwise None. The
        broker calls this through `scope[BODY]`, which saves it an await of the ASGI `receive`."""
        cycle = self.running_cycle
        if (
            cycle is None
            or cycle.more_body
            or cycle.disconnected
            or len(cycle.body) > _SMALL_BODY_BYTES
        ):
            return None
        body, cycle.body = bytes(cycle.body), bytearray()
        cycle.message_event.clear()
        return body

    def _respond(
        self, status: int, headers: list[Header], body: bytes
    ) -> bool | asyncio.Future[bool]:
        """Sends the response to the running request. Returns whether the operating system has
        accepted all of it, or a future of that result if the client has to read part of it first.
        The broker calls this through `scope[RESPOND]`.

        This is faster than uvicorn's two ASGI events, and it skips uvicorn's header validation,
        because the broker builds these headers itself.
        """
        cycle = self.running_cycle
        if cycle is None or cycle.disconnected:
            return False
        if self.transport.is_closing():
            signal_disconnect(cycle)
            return False
        lines = [STATUS_LINE[status], self.config.default_header_lines(self.server_state)]
        for name, value in headers:
            lines += (name, b": ", value, b"\r\n")
        if not cycle.keep_alive:
            lines.append(b"connection: close\r\n")
        lines.append(b"\r\n")
        if cycle.scope["method"] == "HEAD":
            body = b""
        if len(body) <= _SMALL_BODY_BYTES:
            lines.append(body)
            body = b""
        cycle.response_started = True
        cycle.waiting_for_100_continue = False
        self.transport.write(b"".join(lines))
        if body:
            self.transport.write(body)
        if self.transport.is_closing():  # The write found the connection closed.
            signal_disconnect(cycle)
            return False
        # If part of the response is still buffered, `resume_writing` or `connection_lost` resolves
        # the future later.
        if self.flow.write_paused:
            self.response_flushed = self.loop.create_future()
            self.response_flushed.add_done_callback(self._abort_if_canceled)
            return self.response_flushed
        self._finish_response(cycle)
        return True

    def _abort_if_canceled(self, delivery: asyncio.Future[bool]) -> None:
        """Aborts the connection if `delivery` was canceled. The broker then treats the response as
        lost, so the client must not get it."""
        if delivery.cancelled():
            self.transport.abort()

    def resume_writing(self) -> None:
        """Called by asyncio when the operating system has accepted all written data."""
        super().resume_writing()
        delivery, self.response_flushed = self.response_flushed, None
        if delivery is not None and self.running_cycle is not None:
            self._finish_response(self.running_cycle)
            _resolve_delivery(delivery, True)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        delivery, self.response_flushed = self.response_flushed, None
        if delivery is not None:
            _resolve_delivery(delivery, False)

    def _finish_response(self, cycle: RequestResponseCycle) -> None:
        cycle.response_complete = True
        cycle.message_event.set()
        if not cycle.keep_alive:
            self.close_after_response(client_may_be_sending=cycle.more_body)
        cycle.on_response()


def _resolve_delivery(delivery: asyncio.Future[bool], delivered: bool) -> None:
    if not delivery.done():  # The future is already done if its waiter was canceled.
        delivery.set_result(delivered)
