"""The metrics of the buffer behind `publish(wait=False)`."""

from __future__ import annotations

from time import monotonic
from typing import Final, Literal

from mqlite.observation.storage import DurationHistogram
from mqlite.observation.vocabulary import STORAGE_BUCKET_BOUNDS_S

FlushResult = Literal["success", "retry", "failed"]

_SIZE_BOUNDS: Final = tuple(2**power for power in range(11))


class BufferMeter:
    """The buffer's counters. The buffer updates them under its own lock, and any thread may read
    them."""

    def __init__(self) -> None:
        self.message_counts = dict.fromkeys(("admitted", "persisted", "duplicate", "failed"), 0)
        self.flush_counts = dict.fromkeys(("success", "retry", "failed"), 0)
        # `DurationHistogram` is a general histogram; this one counts messages per batch.
        self.batch_sizes = DurationHistogram(_SIZE_BOUNDS)
        self.flush_durations = DurationHistogram(STORAGE_BUCKET_BOUNDS_S)
        self.healthy = True
        self.oldest_accepted_at_s: float | None = None
        """The monotonic time at which the oldest message of the current batch was accepted."""

    @property
    def lag_seconds(self) -> float:
        oldest = self.oldest_accepted_at_s
        return 0.0 if oldest is None else monotonic() - oldest

    def record_flush(self, result: FlushResult, size: int, began: float) -> None:
        """Counts one attempt to write a batch of `size` messages, which started at the monotonic
        time `began`."""
        self.flush_counts[result] += 1
        self.batch_sizes.add(size)
        self.flush_durations.add(monotonic() - began)
        self.healthy = result != "retry"
        if self.healthy:
            self.oldest_accepted_at_s = None
