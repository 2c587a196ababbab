"""Collects statistics about a worker's handler calls, such as how many failed.

Writing statistics for each job would be expensive. So the worker adds them up in memory, in one
`TaskSample` for each pair of queue and task. The worker sends the samples with its heartbeat.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, deque
from typing import Final

from mqlite.types.activity import (
    HISTOGRAM_BOUNDS_MS,
    MAX_TASK_CHARS,
    MAX_TASKS,
    OTHER_TASKS_NAME,
    TaskSample,
    TimeHistogram,
)

_LAST_BUCKET: Final = len(HISTOGRAM_BOUNDS_MS) - 1


class SampleBuffer:
    """Holds statistics in three stages: `new_attempts`, then `unsent`, then `unconfirmed`."""

    def __init__(self) -> None:
        self.new_attempts: deque[tuple[str, str, bool | None, int | None, int | None]] = deque()
        """The handler calls that have ended but are not counted yet. Any thread may append a tuple
        (queue, task, failed, waited_ms, ran_ms). `failed` is None for a snooze."""
        self.unsent: dict[tuple[str, str], TaskSample] = {}
        """The samples that are still being summed up, by queue and task."""
        self.unconfirmed: list[TaskSample] = []
        """The samples that are being sent. If a heartbeat fails, the next one sends them again."""
        self.serial_number = 0
        """The number of the current set of `unconfirmed` samples. The database uses the number to
        recognize a set that is sent twice, and counts that set only once."""

    def aggregate_new_attempts(self) -> None:
        """Adds `new_attempts` to the `unsent` samples."""
        attempts = [self.new_attempts.popleft() for _ in range(len(self.new_attempts))]
        # Count equal entries first: under load, most attempts have identical timings.
        for (queue, task, failed, waited_ms, ran_ms), count in Counter(attempts).items():
            sample = self.unsent.get((queue, task))
            if sample is None:
                sample = self._find_or_add_sample(queue, task[:MAX_TASK_CHARS])
            if failed is None:
                sample.snoozed += count
            elif failed:
                sample.failed += count
            else:
                sample.succeeded += count
            _add_to_histogram(sample.running, ran_ms, count)
            _add_to_histogram(sample.waiting, waited_ms, count)

    def _find_or_add_sample(self, queue: str, task: str) -> TaskSample:
        if len(self.unsent) >= MAX_TASKS:  # all further tasks of a queue share one sample
            task = OTHER_TASKS_NAME
        if len(self.unsent) >= 2 * MAX_TASKS - 1:  # a heartbeat has room for only one more
            queue = OTHER_TASKS_NAME
        return self.unsent.setdefault((queue, task), TaskSample(queue=queue, task=task))

    def stage_for_sending(self) -> None:
        """Moves the `unsent` samples to `unconfirmed`, if `unconfirmed` is empty."""
        if not self.unconfirmed:
            self.unconfirmed = [*self.unsent.values()]
            self.unsent = {}
            self.serial_number += 1

    def confirm_sent(self) -> None:
        self.unconfirmed = []


def _add_to_histogram(histogram: TimeHistogram, duration_ms: int | None, count: int) -> None:
    if duration_ms is None:
        return
    bucket = bisect_left(HISTOGRAM_BOUNDS_MS, duration_ms, hi=_LAST_BUCKET)
    histogram.buckets[bucket] = histogram.buckets.get(bucket, 0) + count
    histogram.sum_ms += duration_ms * count
