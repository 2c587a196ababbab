"""Adds timeouts, error responses and orderly closing to uvicorn's HTTP connection.

This fixes four shortcomings of uvicorn:

- It sets no deadline for a header or a body.
- It responds to malformed HTTP in plain text, ahead of responses that are still in progress.
- It reports a disconnect only to the newest of several pipelined requests.
- It resets a connection whose client is still sending.
"""

from __future__ import annotations

from typing import Any, Final

from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from mqlite.broker.server.base_connection import BaseConnection, BrokerConfig
from mqlite.runtime.safe_logging import get_logger

_LINGER_SECONDS: Final = 2.0
"""After its last response, a connection may linger: it stays open while the client is still
sending. It closes once the client has sent nothing for this long."""
_LOGGER: Final = get_logger("mqlite.broker")


class Backpressure(FlowControl):
    """Keeps reading paused while there is `unparsed` data, which the connection holds back when too
    many pipelined requests are waiting.

    The base class is not enough, because uvicorn resumes reading whenever a request awaits its
    body.
    """

    unparsed = b""

    def hold_unparsed(self, data: bytes) -> None:
        self.unparsed += data
        self.pause_reading()

    def take_unparsed(self) -> bytes:
        """Resumes reading, and returns the held data for the caller to parse."""
        data, self.unparsed = self.unparsed, b""
        self.resume_reading()
        return data

    def resume_reading(self) -> None:
        if self.read_paused and not self.unparsed:
            super().resume_reading()


class LimitedConnection(BaseConnection, HttpToolsProtocol):
    """uvicorn's protocol with deadlines and orderly closing. Use it only on the event loop."""

    config: BrokerConfig
    running_cycle: RequestResponseCycle | None = None
    """The request being handled. uvicorn's `cycle` is the newest request, which differs when
    requests are pipelined."""
    ignoring_input = False
    """Whether incoming data is discarded, because a request was refused or the connection
    lingers."""
    pending_error_response: bytes | None = None
    """What `refuse_request` has left to send before the connection closes. `b""` means to close
    without sending anything, and None that no refusal is pending."""
    lingering = False
    """Whether the last response has been sent, and the connection only waits for the client to stop
    sending."""
    linger_ends_by = 0.0
    """The loop time at which lingering ends even if the client is still sending."""

    def __init__(self, config: BrokerConfig, **state: Any) -> None:
        super().__init__(config, **state)
        self.access_log = False
        self.logger = _LOGGER
        self.timeouts = config.timeouts

    def connection_lost(self, exc: Exception | None) -> None:
        self.unregister()
        if self.running_cycle is not None:
            signal_disconnect(self.running_cycle)
        super().connection_lost(exc)

    def shutdown(self) -> None:
        super().shutdown()
        if self.running_cycle is not None:
            self.running_cycle.keep_alive = False
        if self.lingering:
            self.transport.close()

    def handle_deadline(self, now: float) -> None:
        if self.lingering:
            self.transport.close()
        elif self.pipeline:
            # The client is not at fault: its request is waiting for an earlier response.
            self.deadline = now + self.timeouts.request
        elif self.reading_header:
            self.refuse_request(408, "the request header did not arrive in time")
        elif self.cycle is None or self.cycle.response_complete:
            self.transport.close()  # The connection is idle.
        else:
            self.refuse_request(408, "the request did not arrive in time")

    def refuse_request(self, status: int, message: str) -> None:
        """Stops parsing, sends an error after the responses that are in progress, and closes the
        connection."""
        if self.ignoring_input:  # The same data can violate two limits.
            return
        self.ignoring_input = True
        self.deadline = 0.0
        defaults = self.config.default_header_lines(self.server_state.default_headers)
        self.pending_error_response = self.encode_error_response(status, message, defaults)
        cycle = self.cycle
        # If parsing has stopped inside the newest request's body, that request cannot finish.
        if cycle is not None and not self.reading_header and cycle.more_body:
            self._discard_incomplete_request(cycle)
        self.send_pending_error_if_ready()

    def _discard_incomplete_request(self, cycle: RequestResponseCycle) -> None:
        """Discards the newest request, whose body will never be complete."""
        # `pipeline` holds (cycle, application) pairs, newest first.
        if self.pipeline and self.pipeline[0][0] is cycle:
            self.pipeline.popleft()  # The application has not seen the request yet.
        elif cycle.response_started:
            self.pending_error_response = b""  # The request already has a response, so only close.
        else:
            signal_disconnect(cycle)  # Stop the application from waiting for the rest.

    def send_pending_error_if_ready(self) -> None:
        """Sends the pending error response, if there is one and no other response is in
        progress."""
        cycle = self.running_cycle
        if cycle is not None and not cycle.response_complete and not cycle.disconnected:
            return
        if self.pending_error_response is not None and not self.transport.is_closing():
            self.transport.write(self.pending_error_response)
            self.pending_error_response = None
            self.close_after_response(client_may_be_sending=True)

    def close_after_response(self, *, client_may_be_sending: bool) -> None:
        """Closes the connection.

        If the client may still be sending, closing the socket would reset the connection, and the
        client might lose the response. So the connection lingers instead: it discards input until
        the client closes it or a deadline passes.
        """
        if (
            not client_may_be_sending
            or self.transport.is_closing()
            or not self.transport.can_write_eof()
        ):
            self.transport.close()
            return
        self.ignoring_input = self.lingering = True
        self.linger_ends_by = self.loop.time() + self.timeouts.request
        self.extend_linger()
        self.transport.write_eof()
        self.flow.resume_reading()

    def extend_linger(self) -> None:
        """Extends the deadline of a lingering connection whose client is still sending."""
        if self.lingering:
            self.deadline = min(self.loop.time() + _LINGER_SECONDS, self.linger_ends_by)


def signal_disconnect(cycle: RequestResponseCycle) -> None:
    """Makes the application see a disconnect, unless the response is complete."""
    if not cycle.response_complete:
        cycle.disconnected = True
        cycle.message_event.set()
