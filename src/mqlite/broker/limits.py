"""The broker's limits on concurrent work, and its timeouts."""

from __future__ import annotations

import msgspec

from mqlite.wire.codec import MAX_REQUEST_BYTES


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Limits on concurrent requests. Sizes are in bytes.

    `pending_bytes` is applied twice: to request bodies as they arrive, and separately to responses,
    from before they are built until the client has read them. Processing a request can take up to
    twice its size in additional memory.
    """

    requests: int = 4096
    polls: int = 16_384
    pending_bytes: int = 128 * 1024 * 1024
    request_bytes: int = MAX_REQUEST_BYTES


class Timeouts(msgspec.Struct, frozen=True, kw_only=True):
    """The built-in server's timeouts, in seconds.

    - `header`: for a client to send a request's header.
    - `request`: for a client to send a whole request.
    - `idle`: between two requests on a connection.
    - `stall`: for a client that has stopped reading a response.
    - `grace`: for requests in progress to finish when the server stops.
    """

    header: float = 10
    request: float = 60
    idle: float = 120
    stall: float = 60
    grace: float = 25

    @property
    def sweep(self) -> float:
        """The interval at which the server checks all connections for timeouts. A timer for each
        connection would slow down every request."""
        return max(min(self.header, self.request, self.idle, self.stall, 10) / 10, 0.01)
