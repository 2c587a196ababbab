"""The tuned HTTP connection: parses its requests and starts them.

This extends uvicorn's protocol class to fix three shortcomings: uvicorn has no limit on header
size, stops reading while a pipelined request waits, and creates a task for every request.

A request is handled in one of three ways, from the slowest to the fastest:

1. A *normal* request is parsed, and the ASGI application handles it in a new asyncio task.
2. A common, small request is parsed, and the *fast path* (`fast_path.py`) handles it without a
   task. If its body turns out to be large or arrives late, it falls back to the normal way.
3. A request that repeats the header of a recent fast-path request, apart from Content-Length, takes
   the fast path without being parsed. The *header* here means everything before the body.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any, Final
from urllib.parse import unquote

import httptools
from uvicorn.protocols.http.httptools_impl import RequestResponseCycle

from mqlite.broker.asgi import BUFFERED_BODY_SCOPE_KEY, RESPOND_SCOPE_KEY, SHORT_OF_FILES_SCOPE_KEY
from mqlite.broker.server.connection_limits import Backpressure, LimitedConnection
from mqlite.broker.server.fast_path import FastPathCall, FastPathHeader
from mqlite.broker.server.response_writer import ResponseWriter

MAX_HEADER_BYTES: Final = 1024 * 1024
# The number of lines is limited too, because a short line takes twenty times its size in memory
# once it is parsed.
_MAX_HEADER_LINES: Final = 5000
_MAX_PIPELINED: Final = 8  # Parsing pauses while this many pipelined requests wait.
# The parser cannot be paused during a call, so it gets the data in chunks of this size.
_PARSE_CHUNK_BYTES: Final = 16 * 1024
# A client typically repeats only a few kinds of request, such as receive and send, and each kind
# has its own header.
_MAX_CACHED_HEADERS: Final = 4
# uvicorn stops reading from the socket once it has buffered this much of a body. The ASGI `receive`
# function resumes the reading, so a larger body must be read through `receive`.
_SMALL_BODY_BYTES: Final = 64 * 1024
_UPGRADE_FIELDS: Final = (b"upgrade", b"http2-settings")


class HttpConnection(LimitedConnection):
    """An HTTP/1.1 connection with a fast path. Use it only on the event loop.

    asyncio passes new data to `data_received`, which feeds the parser. For each request, the parser
    calls `on_message_begin`, `on_headers_complete`, `on_body` and `on_message_complete`. These
    callbacks only prepare the request. It is started after the parser has returned.

    These attributes are inherited:

    - `cycle`: the newest request. Its `more_body` is true until its body has arrived completely.
    - `running_cycle`: the request that is being handled.
    - `pipeline`: the requests that wait for `running_cycle` to finish, newest first.
    - `deadline`: the loop time at which the connection times out, or 0 for never.
    - `ignoring_input`: whether new data is discarded, as it is after a refused request.
    """

    flow: Backpressure
    """Pauses and resumes reading, and holds the data that has not been parsed yet."""
    task_start_pending = False
    """Whether the task for `running_cycle` has yet to be started."""
    header_bytes = 0
    """The estimated size of the header that is being read, or of the *trailer*: the extra header
    fields that may follow a chunked body."""
    requests_begun_in_data = 0
    """How many requests have begun during the current call of `_parse_and_start_request`."""

    fast_path_header: FastPathHeader | None = None
    """Set while the body of a fast-path request is being read."""
    pending_fast_path_request: tuple[FastPathHeader, RequestResponseCycle, bytearray] | None = None
    """The header, cycle and body of a fast-path request that has arrived completely. It starts once
    the parser has finished with the available data."""
    reusable_cycle: RequestResponseCycle | None = None
    """The cycle that this connection's fast-path requests use, one after another. None if the
    next one must create it."""
    can_skip_parser = False
    """Whether new data may be compared with `cached_headers` instead of being parsed. It is set
    when the previous data was exactly one fast-path request, so that the parser holds no partial
    request."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.flow = Backpressure(transport)
        self.response_writer = ResponseWriter(self)
        self.fast_path_body = bytearray()
        """The body of the fast-path request that is being read, as far as it has arrived."""
        self.cached_headers: deque[FastPathHeader] = deque(maxlen=_MAX_CACHED_HEADERS)
        """The headers of recent fast-path requests, newest first."""
        self.register(self.loop.time())

    def data_received(self, data: bytes) -> None:
        if self.ignoring_input:
            self.extend_linger()  # Postpone closing the connection while the client still sends.
            return
        # If the data is exactly one request with a cached header, run it without the parser.
        if self.can_skip_parser and self.cycle.response_complete:
            for header in self.cached_headers:
                body = header.body_if_header_matches(data)
                if body is None:
                    continue
                broker = header.broker
                must_close = self.config.closing_connections or broker.stopping
                cycle = self._prepare_fast_path_cycle(header, keep_alive=not must_close)
                # Two requests in a row from this connection suggest that no other client is active.
                is_only_request = broker.last_fast_path_connection_id == id(self)
                self._run_on_fast_path(header, cycle, body, is_only_request=is_only_request)
                return
        self._parse_and_start_request(data)

    def _parse_and_start_request(self, data: bytes) -> None:
        """Parses the data, and then starts the request that is ready to run, if there is one."""
        self.can_skip_parser = False
        reading_body = self.cycle is not None and self.cycle.more_body
        was_between_requests = not (self.reading_header or reading_body)
        self.requests_begun_in_data = 0
        try:
            self._feed_parser(data)
        except httptools.HttpParserError:
            self._leave_fast_path_if_mid_request()
            self.refuse_request(400, "the request is not valid HTTP")
        # The data may have ended inside a body, and the fast path cannot wait for the rest.
        self._leave_fast_path_if_mid_request()

        data_is_one_request = was_between_requests and self.requests_begun_in_data == 1
        self._start_pending_fast_path_request(data, data_is_one_request=data_is_one_request)
        self._start_pending_task()

        # This adds body bytes too, but they never accumulate, because `on_body` resets the count.
        self.header_bytes += len(data)
        if self.header_bytes > MAX_HEADER_BYTES:
            self.refuse_request(431, f"a header or trailer is larger than {MAX_HEADER_BYTES} bytes")

    def _start_pending_fast_path_request(self, data: bytes, *, data_is_one_request: bool) -> None:
        """Starts the fast-path request that the parser has just read from `data`, if any."""
        if self.pending_fast_path_request is None:
            return
        header, cycle, body = self.pending_fast_path_request
        self.pending_fast_path_request = None
        # Cache the header's raw bytes, so that the next such request can skip the parser. They can
        # be cut out of `data` only if it holds this whole request and nothing else.
        if data_is_one_request and cycle.keep_alive and header.try_cache_raw_header(data, body):
            self.cached_headers.appendleft(header)
            self.can_skip_parser = True
        self._run_on_fast_path(header, cycle, body, is_only_request=False)

    def _feed_parser(self, data: bytes) -> None:
        """Feeds the data to the parser. If the pipeline fills up, the rest of the data is held back
        until `on_response_complete` has made room in the pipeline."""
        offset = 0
        while offset < len(data) and not self.ignoring_input:
            if len(self.pipeline) >= _MAX_PIPELINED:
                self.flow.hold_unparsed(data[offset:])
                return
            try:
                self.parser.feed_data(data[offset : offset + _PARSE_CHUNK_BYTES])
                offset += _PARSE_CHUNK_BYTES
            except httptools.HttpParserUpgrade as upgrade:
                self._decline_upgrade()
                offset += upgrade.args[0]  # The parser stopped this far into the chunk.
            if self.headers and len(self.headers) > _MAX_HEADER_LINES:
                self._leave_fast_path_if_mid_request()
                self.refuse_request(
                    431, f"a header or trailer has more than {_MAX_HEADER_LINES} lines"
                )

    def _decline_upgrade(self) -> None:
        """Ignores a request's offer to switch protocols, and serves it as plain HTTP/1.1. Java's
        HTTP client offers to switch to HTTP/2 with every request.

        The parser would treat the body as data of the other protocol. So this method gives a new
        parser the same header, without the upgrade fields.
        """
        method = self.parser.get_method()
        if method == b"CONNECT":
            self.refuse_request(400, "CONNECT is not served")
            return
        kept_fields = [(name, value) for name, value in self.headers if name not in _UPGRADE_FIELDS]
        lines = b"".join(b"%s: %s\r\n" % field for field in kept_fields)
        version = self.parser.get_http_version().encode()
        self.parser = httptools.HttpRequestParser(self)
        self.parser.feed_data(b"%s %s HTTP/%s\r\n%s\r\n" % (method, self.url, version, lines))

    def on_message_begin(self) -> None:
        super().on_message_begin()
        self.requests_begun_in_data += 1
        self.reading_header = True
        self.header_bytes = 0
        self.request_began_at = self.loop.time()
        self.deadline = self.request_began_at + self.timeouts.header

    def on_headers_complete(self) -> None:
        if self.parser.should_upgrade():
            return  # `_decline_upgrade` parses the header again.
        self.reading_header = False
        self.deadline = self.request_began_at + self.timeouts.request
        no_request_is_running = self.cycle is None or self.cycle.response_complete
        scope: Any = self.scope
        scope["method"] = self.parser.get_method().decode()
        # The fast path keeps the raw URL as the path; `_create_normal_cycle` decodes it.
        scope["path"] = self.url.decode("latin-1")
        scope[RESPOND_SCOPE_KEY] = self.response_writer.respond
        if not self.try_to_become_lasting():
            scope[SHORT_OF_FILES_SCOPE_KEY] = True
        # Try the fast path, but not for a pipelined request. Without tasks, each response would
        # start the next pipelined request in a nested call, and the stack would keep growing.
        if no_request_is_running and not self.expect_100_continue:
            self.fast_path_header = FastPathHeader.for_request(self.config.broker, scope)
        if self.fast_path_header is None:
            self._create_normal_cycle()
        # uvicorn appends a trailer's fields to `self.headers`, a list that the request's scope
        # shares. Start a new list, so that a trailer cannot add credentials to the request.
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
        scope[BUFFERED_BODY_SCOPE_KEY] = self._take_buffered_body
        previous_cycle, cycle = self.cycle, self._new_cycle()
        self.cycle = cycle
        if previous_cycle is None or previous_cycle.response_complete:
            self._queue_task_start(cycle)
            return
        self.pipeline.appendleft((cycle, self.app))
        self.flow.resume_reading()  # A disconnect goes unnoticed while reading is paused.

    def _leave_fast_path_if_mid_request(self) -> None:
        """Turns a partly read fast-path request into a normal one. Does nothing if there is no such
        request."""
        if self.fast_path_header is not None:
            self.fast_path_header = None
            self._create_normal_cycle()
            body, self.fast_path_body = self.fast_path_body, bytearray()
            if body:
                super().on_body(bytes(body))

    def on_body(self, body: bytes) -> None:
        self.header_bytes = 0  # A body does not count toward `MAX_HEADER_BYTES`.
        if self.fast_path_header is None:
            super().on_body(body)
        else:
            self.fast_path_body += body
            if len(self.fast_path_body) > _SMALL_BODY_BYTES:
                self._leave_fast_path_if_mid_request()

    def on_message_complete(self) -> None:
        if self.parser.should_upgrade():
            return
        if self.fast_path_header is not None:
            header, self.fast_path_header = self.fast_path_header, None
            body, self.fast_path_body = self.fast_path_body, bytearray()
            cycle = self._prepare_fast_path_cycle(header, keep_alive=self._should_keep_alive())
            self.pending_fast_path_request = (header, cycle, body)
            return
        super().on_message_complete()
        if self.cycle.response_complete:  # The response went out before the body had arrived.
            self.deadline = self.loop.time() + self.timeouts.idle
        else:
            self.deadline = 0.0  # The client is now waiting for the server.

    def _prepare_fast_path_cycle(
        self, header: FastPathHeader, *, keep_alive: bool
    ) -> RequestResponseCycle:
        """Makes a fast-path request the running one, and returns its cycle. The cycle is reused,
        because creating a cycle and a scope would be a tenth of the request's work."""
        cycle = self.reusable_cycle
        if cycle is None:
            cycle = self.reusable_cycle = self._new_cycle()
            cycle.more_body = False
        cycle.scope = header.scope  # type: ignore[assignment]  # uvicorn has its own Scope type
        cycle.keep_alive = keep_alive
        cycle.response_started = cycle.response_complete = False
        self.cycle = self.running_cycle = cycle
        self.deadline = 0.0
        return cycle

    def _run_on_fast_path(
        self,
        header: FastPathHeader,
        cycle: RequestResponseCycle,
        body: bytes | bytearray,
        *,
        is_only_request: bool,
    ) -> None:
        """Starts a request without a task.

        A request normally waits for concurrent requests, so that they can share one database
        commit. `is_only_request` means that there are probably none to wait for.
        """
        header.broker.last_fast_path_connection_id = id(self)
        asgi_receive: Any = cycle.receive
        FastPathCall(header, asgi_receive, self._start_task).begin(body, is_only_request)

    def _should_keep_alive(self) -> bool:
        """Whether the connection stays open after the response."""
        if self.must_close_after_response():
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
            keep_alive=self._should_keep_alive(),
            on_response=self.on_response_complete,
        )

    def _queue_task_start(self, cycle: RequestResponseCycle) -> None:
        """Makes a normal request the running one. `_start_pending_task` starts its task later, so
        that the parser can first read as much of the body as has arrived."""
        self.running_cycle = cycle
        self.task_start_pending = True

    def _start_pending_task(self) -> None:
        """Starts the task that `_queue_task_start` has queued, if any."""
        if self.task_start_pending:
            self.task_start_pending = False
            self._start_task(self.app)

    def _start_task(self, app: Any) -> None:
        """Starts a task in which an ASGI application handles the running request."""
        cycle = self.running_cycle
        assert cycle is not None
        self.reusable_cycle = None  # uvicorn cannot run a cycle twice.
        task = self.loop.create_task(cycle.run_asgi(app))
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def on_response_complete(self) -> None:
        """Starts the next pipelined request, or the idle timeout.

        Unlike uvicorn's version, this method creates no timer. It only sets `deadline`, which the
        server checks periodically.
        """
        if self.transport.is_closing():
            return
        self.flow.resume_reading()
        if self.pipeline:
            next_cycle, _app = self.pipeline.pop()
            self._queue_task_start(next_cycle)
            self._start_pending_task()
            if self.flow.unparsed and len(self.pipeline) < _MAX_PIPELINED:
                self.data_received(self.flow.take_unparsed())
        elif not self.deadline:  # If a deadline is set, the next request is already being read.
            self.deadline = self.loop.time() + self.timeouts.idle
        self.send_pending_error_if_ready()

    def _take_buffered_body(self) -> bytes | None:
        """Returns the running request's body if it is small and complete, and otherwise None. The
        application finds this method in the scope, and calls it to avoid awaiting `receive`."""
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

    def resume_writing(self) -> None:
        """Called by asyncio when the operating system has accepted all written data."""
        super().resume_writing()
        self.response_writer.on_buffer_flushed()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.response_writer.on_connection_lost()
