"""A clock that follows the PostgreSQL server's time.

Machines that share a database must agree on when a lease expires, even if their own clocks differ.
So they all use the server's time.
"""

from __future__ import annotations

import time
from typing import Final

from mqlite.clock import SystemClock
from mqlite.stores.postgres.connections import Connection

SYNC_EVERY_S: Final = 10.0
_MAX_SAMPLES: Final = 5
_SELECT_TIME: Final = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000000)::bigint"


class DatabaseClock(SystemClock):
    """The server's time, extrapolated with this machine's monotonic clock. Until the first
    measurement it is this machine's time."""

    def __init__(self) -> None:
        self._offset_ns = time.time_ns() - time.monotonic_ns()
        """The server's time minus this machine's monotonic time."""
        self._measured = False

    def now(self) -> int:
        return (time.monotonic_ns() + self._offset_ns) // 1_000_000

    def measure(self, connection: Connection) -> None:
        """Measures the server's time over an autocommit connection, and adjusts the clock.

        The server reads its clock at some unknown point during the round trip. So a sample gives
        only a range for the offset, from `max_offset_ns - round_trip_ns` to `max_offset_ns`. The
        current offset is kept if it lies within that range. Otherwise it is set to the middle of
        the narrowest range.
        """
        samples = []
        for _ in range(_MAX_SAMPLES):
            sent_at = time.monotonic_ns()
            [(server_time,)] = connection.execute(_SELECT_TIME).fetchall()
            round_trip_ns = time.monotonic_ns() - sent_at
            max_offset_ns = server_time - sent_at
            samples.append((round_trip_ns, max_offset_ns))
            if self._measured and max_offset_ns - round_trip_ns <= self._offset_ns <= max_offset_ns:
                return
        self._measured = True
        round_trip_ns, max_offset_ns = min(samples)  # the fastest round trip has the smallest error
        # In a busy process even the narrowest range is wide, and its middle may be far off. So keep
        # the initial offset, from this machine's clock, if it lies within the range.
        if not max_offset_ns - round_trip_ns <= self._offset_ns <= max_offset_ns:
            self._offset_ns = max_offset_ns - round_trip_ns // 2
