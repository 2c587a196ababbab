"""The server's time, so that machines whose clocks differ can share leases and schedules."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from mqlite.clock import SystemClock
from mqlite.stores.libsql.hrana import HranaClient, Query, Stream
from mqlite.stores.libsql.hrana_json import QueryResult

SERVER_TIME_MS_SQL: Final = "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)"
"""SQL for the server's time in epoch milliseconds. 2440587.5 is the Julian day of the epoch."""
_SELECT_TIME: Final = Query(f"SELECT {SERVER_TIME_MS_SQL}")
_ROUNDING_MS: Final = 2
"""The tolerance for a measurement, because all times are rounded to milliseconds."""
_JUMP_S: Final = 0.5
"""A change of the wall clock by more than this, relative to the monotonic clock, is a jump."""


class LibsqlClock(SystemClock):
    """This machine's wall time, corrected by its last measured difference from the server's. The
    monotonic clock is not used, because it can stand still while a serverless host sleeps."""

    def __init__(self) -> None:
        self._ahead_ms = 0
        """How far the server's clock is ahead of this machine's."""
        self._wall_offset_s = float("inf")
        """Wall time minus monotonic time at the last measurement. A change reveals a jump."""

    def now(self) -> int:
        return super().now() + self._ahead_ms

    @property
    def needs_measurement(self) -> bool:
        """Whether the difference is unknown, or was measured before this machine's clock jumped."""
        return abs(time.time() - time.monotonic() - self._wall_offset_s) > _JUMP_S

    def measure_offset(
        self, server: HranaClient, deadline: float, also_execute: Sequence[Query] = ()
    ) -> list[QueryResult]:
        """Reads the server's time. Runs the queries `also_execute` in the same round trip, and
        returns their results. Raises the same errors as `Stream.execute`."""
        wall_offset_s = time.time() - time.monotonic()
        sent_at = super().now()
        time_result, *results = Stream(server).execute(
            [_SELECT_TIME, *also_execute], deadline, close_stream=True
        )
        [server_time] = time_result.only_row()
        # The server read its clock at some point between the request and the response.
        min_ahead_ms, max_ahead_ms = server_time - super().now(), server_time - sent_at
        # Change the estimate only if it lies outside this range. A slow response gives a wide
        # range, whose middle would be less accurate than the current estimate.
        if not min_ahead_ms - _ROUNDING_MS <= self._ahead_ms <= max_ahead_ms + _ROUNDING_MS:
            self._ahead_ms = (min_ahead_ms + max_ahead_ms) // 2
        self._wall_offset_s = wall_offset_s
        return results
