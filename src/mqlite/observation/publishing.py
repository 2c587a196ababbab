"""The metrics of the publish buffer. `publish(wait=False)` puts messages into that buffer, which
writes (flushes) them to the database in batches."""

from __future__ import annotations

from time import monotonic
from typing import Final, Literal

from mqlite.observation.histogram import HistogramRecorder
from mqlite.observation.vocabulary import STORAGE_BUCKET_BOUNDS_S

FlushResult = Literal["success", "retry", "failed"]
"""How an attempt to write a batch ended. "retry" is a transient error, and "failed" a permanent
one."""

_BATCH_SIZE_BUCKET_BOUNDS: Final = tuple(2**power for power in range(11))


class BufferMeter:
    """The buffer's counters. The buffer updates them under its own lock, and any thread may read
    them."""

    def __init__(self) -> None:
        self.message_counts = dict.fromkeys(("admitted", "persisted", "duplicate", "failed"), 0)
        self.flush_counts = dict.fromkeys(("success", "retry", "failed"), 0)
        self.batch_sizes = HistogramRecorder(_BATCH_SIZE_BUCKET_BOUNDS)
        self.flush_durations = HistogramRecorder(STORAGE_BUCKET_BOUNDS_S)
        self.healthy = True
        """False while the buffer retries a write. A permanent error or a locked topic leaves it true,
        because the buffer continues with other messages."""
        self.oldest_accepted_at_s: float | None = None
        """The monotonic time at which the oldest message of the current batch was accepted."""
        self.oldest_held_at_s: float | None = None
        """The same for the messages that wait for an application's transaction."""

    @property
    def unwritten_since_s(self) -> float | None:
        return min(filter(None, (self.oldest_accepted_at_s, self.oldest_held_at_s)), default=None)

    @property
    def lag_seconds(self) -> float:
        """The age of the oldest message that is being written, or 0 if there is none."""
        accepted_at_s = self.unwritten_since_s
        return 0.0 if accepted_at_s is None else monotonic() - accepted_at_s

    def record_flush(self, result: FlushResult, message_count: int, started_at_s: float) -> None:
        """Counts one attempt to write a batch. `started_at_s` is a monotonic time."""
        self.flush_counts[result] += 1
        self.batch_sizes.add(message_count)
        self.flush_durations.add(monotonic() - started_at_s)
