"""The metrics of the buffer behind `publish(wait=False)`."""

from __future__ import annotations

from time import monotonic
from typing import Final, Literal

from mqlite.observation.storage import Durations
from mqlite.observation.vocabulary import STORAGE_BOUNDS

FlushResult = Literal["success", "retry", "failed"]

_SIZE_BOUNDS: Final = tuple(2**power for power in range(11))


class BufferMeter:
    """The buffer's counters. The buffer updates them under its own lock, and any thread may read
    them."""

    def __init__(self) -> None:
        self.messages = dict.fromkeys(("admitted", "persisted", "duplicate", "failed"), 0)
        self.flushes = dict.fromkeys(("success", "retry", "failed"), 0)
        # `Durations` is a general histogram; this one counts messages per batch.
        self.sizes = Durations(_SIZE_BOUNDS)
        self.durations = Durations(STORAGE_BOUNDS)
        self.healthy = True
        self.oldest: float | None = None
        """The monotonic time at which the oldest message of the current batch was accepted."""

    @property
    def lag_seconds(self) -> float:
        oldest = self.oldest
        return 0.0 if oldest is None else monotonic() - oldest

    def flushed(self, result: FlushResult, size: int, began: float) -> None:
        """Counts one attempt to write a batch of `size` messages, which started at the monotonic
        time `began`."""
        self.flushes[result] += 1
        self.sizes.add(size)
        self.durations.add(monotonic() - began)
        self.healthy = result != "retry"
        if self.healthy:
            self.oldest = None
