"""The server's time, so that machines whose clocks differ can share leases."""

from __future__ import annotations

import time
from typing import Final

from mqlite.clock import SystemClock
from mqlite.stores.postgres.connections import Connection

SYNC_EVERY_S: Final = 10.0
_SAMPLES: Final = 5
_SELECT_TIME: Final = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000000)::bigint"


class DatabaseClock(SystemClock):
    """The server's time, extrapolated with this machine's monotonic clock. Until the first
    measurement it is this machine's time."""

    def __init__(self) -> None:
        self._ahead = time.time_ns() - time.monotonic_ns()
        self._set = False

    def now(self) -> int:
        return (time.monotonic_ns() + self._ahead) // 1_000_000

    def measure(self, connection: Connection) -> None:
        """Measures the server's time over an autocommit connection, and adjusts the clock."""
        samples = []
        for _ in range(_SAMPLES):
            sent_at = time.monotonic_ns()
            [(server_time,)] = connection.execute(_SELECT_TIME).fetchall()
            samples.append((time.monotonic_ns() - sent_at, server_time - sent_at))
            took, highest = samples[-1]
            if self._set and highest - took <= self._ahead <= highest:
                return
        self._set = True
        took, highest = min(samples)  # the fastest round trip has the smallest error
        # A busy process measures slow round trips. Keep an earlier estimate that agrees with them.
        if not highest - took <= self._ahead <= highest:
            self._ahead = highest - took // 2
