"""The server's time, so that machines whose clocks differ can share leases and schedules."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from mqlite.clock import SystemClock
from mqlite.stores.libsql.hrana import Query, QueryResult, Server, Stream

SERVER_TIME: Final = "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)"
"""SQL: epoch milliseconds."""
_SELECT_TIME: Final = Query(f"SELECT {SERVER_TIME}")
_ROUNDING_MS: Final = 2
_JUMP_S: Final = 0.5


class LibsqlClock(SystemClock):
    """This machine's wall time, corrected by its last measured difference from the server's. The
    monotonic clock is not used, because it can stand still while a serverless host sleeps."""

    def __init__(self) -> None:
        self._ahead_ms = 0
        self._origin = float("inf")
        """Wall time minus monotonic time at the last measurement. A change reveals a jump."""

    def now(self) -> int:
        return super().now() + self._ahead_ms

    @property
    def unverified(self) -> bool:
        """Whether the difference is unknown, or this machine's clock has jumped since it was measured."""
        return abs(time.time() - time.monotonic() - self._origin) > _JUMP_S

    def measure(
        self, server: Server, deadline: float, queries: Sequence[Query] = ()
    ) -> list[QueryResult]:
        """Reads the server's time, and returns the results of `queries`, which share the round
        trip. Raises the same errors as `Stream.execute`."""
        origin = time.time() - time.monotonic()
        before = super().now()
        clock, *results = Stream(server).execute([_SELECT_TIME, *queries], deadline, last=True)
        [(server_time,)] = clock.rows()
        lowest, highest = server_time - super().now(), server_time - before
        # A slow response must not replace a better estimate that agrees with it.
        if not lowest - _ROUNDING_MS <= self._ahead_ms <= highest + _ROUNDING_MS:
            self._ahead_ms = (lowest + highest) // 2
        self._origin = origin
        return results
