"""Limits the memory and the files that clients without a token can take.

A connection is *anonymous* until one of its requests has been authenticated. When the server runs
short, it evicts anonymous connections, so that they cannot keep other clients out.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import chain
from typing import Final, Protocol

MAX_ANONYMOUS_BYTES: Final = 64 * 1024 * 1024
_CONNECTION_BYTES: Final = 3 * 1024
"""The memory of a connection that has sent nothing."""
_LARGE_BYTES: Final = 16 * 1024


class Evictable(Protocol):
    """What this module needs of an `HttpConnection`."""

    def waits_for_broker(self) -> bool: ...
    def evict(self, reason: str) -> None: ...


class AnonymousConnections:
    """The anonymous connections of one server, oldest first, and their estimated memory."""

    def __init__(self) -> None:
        self._bytes: OrderedDict[Evictable, int] = OrderedDict()
        self._large: OrderedDict[Evictable, None] = OrderedDict()
        self._total_bytes = 0

    def count(self, connection: Evictable, held_bytes: int) -> None:
        """Adds a connection, or updates how much it holds of requests and responses."""
        size = _CONNECTION_BYTES + held_bytes
        self._total_bytes += size - self._bytes.get(connection, 0)
        self._bytes[connection] = size
        if held_bytes > _LARGE_BYTES:
            self._large[connection] = None
        else:
            self._large.pop(connection, None)

    def discard(self, connection: Evictable) -> None:
        self._total_bytes -= self._bytes.pop(connection, 0)
        self._large.pop(connection, None)

    def is_full(self) -> bool:
        return self._total_bytes > MAX_ANONYMOUS_BYTES

    def evict_one(self, reason: str, *, in_favor_of: Evictable) -> bool:
        """Evicts the oldest large connection, or else the oldest one. Returns False if there is
        none. A connection that waits for the broker stays, because its token may be valid."""
        for connection in chain(self._large, self._bytes):
            if connection is not in_favor_of and not connection.waits_for_broker():
                connection.evict(reason)
                return True
        return False
