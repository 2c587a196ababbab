"""Collects values, such as durations or batch sizes, into a histogram for the metrics."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate

from mqlite.observation.schema import Bucket, Histogram


class HistogramRecorder:
    """Counts values in buckets with fixed upper bounds. Only one thread at a time may add values,
    but any thread may read."""

    __slots__ = ("_bounds", "_counts", "_sum")

    def __init__(self, bounds: Sequence[float]) -> None:
        self._bounds = bounds
        # One count for each bound (not cumulative), and a last one for larger values.
        self._counts = [0] * (len(bounds) + 1)
        self._sum = 0.0

    def add(self, value: float) -> None:
        self._counts[bisect_left(self._bounds, value)] += 1
        self._sum += value

    def merge(self, bucket_counts: Sequence[int], added_sum: float) -> None:
        """Adds the counts (not cumulative) and the sum of a histogram with the same bounds."""
        self._counts = [own + added for own, added in zip(self._counts, bucket_counts, strict=True)]
        self._sum += added_sum

    @property
    def count(self) -> int:
        return sum(self._counts)

    def snapshot(self) -> Histogram:
        """Returns the current histogram. A value that is added concurrently may be in the sum
        but not yet in the buckets."""
        counts = self._counts.copy()
        *cumulative, total = accumulate(counts)
        buckets = [
            Bucket(le=bound, count=count)
            for bound, count in zip(self._bounds, cumulative, strict=True)
        ]
        return Histogram(buckets=buckets, count=total, sum=self._sum if total else 0.0)
