"""Estimates how many messages were enqueued, delivered, completed and failed in each minute.

A *sample* holds one minute's counts, for each queue and *column* (such as "completed"). The counts
have three sources:

- "counters": this process's event counters. They are exact, but begin when the database is opened,
  and on a database server they miss other processes.
- "rows": the recent rows that `engine/activity/traffic.py` counts in the database.
- "workers": the outcomes of jobs that workers have reported to the database.

The last two, together called the *traffic*, cover all processes but not every message. Each source
is therefore a lower bound, and a sample takes the largest of them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from mqlite.embedded.stats_history import (
    EVENTS_BY_COLUMN,
    MAX_SAMPLES,
    SAMPLE_INTERVAL_MS,
    EventsByQueue,
)

if TYPE_CHECKING:
    from mqlite.engine.activity.traffic import Traffic, TrafficPosition

_DELETED_QUEUE: Final = 0
"""The queue id under which all deleted queues are counted."""

_QueueColumn = tuple[int, str]
"""A queue's id, and the name of a counter column such as "completed"."""
_CountsBySource = dict[str, Counter[_QueueColumn]]


class ThroughputEstimator:
    """Computes the event counts of each per-minute sample. Not thread-safe."""

    def __init__(self, counters_started_at: int) -> None:
        self.traffic_position: TrafficPosition | None = None
        """Where the last read of the traffic ended, and the next one starts."""
        self._counters_started_at = counters_started_at
        self._counter_totals: Counter[_QueueColumn] | None = None
        """The totals of this process's counters at the last sample, or None before the first."""
        self._shortfall: _CountsBySource = {}
        """How far a source fell short of the last sample. Only "workers" has an entry."""

    @property
    def has_sampled(self) -> bool:
        return self._counter_totals is not None

    def take_samples(
        self,
        now: int,
        events: Mapping[int, Mapping[str, int]],
        traffic: Traffic | None,
        queue_ids: Mapping[str, int],
    ) -> dict[int, EventsByQueue]:
        """Returns the event counts since the last call, by sample time. `events` has the totals of
        this process's counters, by queue id and event.

        The last entry is for `now`. The first call also returns an entry for each earlier minute,
        back to the oldest traffic in the database.
        """
        is_first_call = not self.has_sampled
        traffic_by_time = {}
        if traffic:
            # A read of the traffic without a position covers a whole day. Only the first call can
            # spread that over earlier samples. A later call gets such a read if the earlier reads
            # failed, and keeps only its position.
            if is_first_call or self.traffic_position:
                traffic_by_time = _by_time(traffic, queue_ids, now, by_minute=is_first_call)
            self.traffic_position = traffic.position
        earlier_times = range(min(traffic_by_time, default=now), now, SAMPLE_INTERVAL_MS)
        counts_by_time = {
            sample_time: self._largest_counts(traffic_by_time.get(sample_time, {}))
            for sample_time in earlier_times
        }
        counter_growth = self._counter_growth(events)
        if is_first_call and now - self._counters_started_at > 2 * SAMPLE_INTERVAL_MS:
            counter_growth.clear()  # It spans several minutes, too long for one sample.
        # Earlier samples already show some of the events that the counters saw. Subtract those.
        for sample_time, counts in counts_by_time.items():
            if sample_time > self._counters_started_at:
                counter_growth -= counts
        counts_by_time[now] = self._largest_counts(
            {**traffic_by_time.get(now, {}), "counters": counter_growth}
        )
        return {sample_time: _by_queue(counts) for sample_time, counts in counts_by_time.items()}

    def _counter_growth(self, events: Mapping[int, Mapping[str, int]]) -> Counter[_QueueColumn]:
        """Returns how much this process's counters have grown since the last call."""
        # The counters of a deleted queue move to `_DELETED_QUEUE`, so its previous values do too.
        previous: Counter[_QueueColumn] = Counter()
        for (queue_id, column), number in (self._counter_totals or {}).items():
            previous[queue_id if queue_id in events else _DELETED_QUEUE, column] += number
        self._counter_totals = Counter(
            {
                (queue_id, column): sum(counts[event] for event in column_events)
                for queue_id, counts in events.items()
                for column, column_events in EVENTS_BY_COLUMN.items()
            }
        )
        return self._counter_totals - previous

    def _largest_counts(self, sources: _CountsBySource) -> Counter[_QueueColumn]:
        """Returns the largest count among the sources, for each queue and column.

        Workers report late, so one sample may get a completion from another source, and the next
        sample the same completion from "workers". To count it only once, this method subtracts the
        previous sample's `_shortfall`, and then records the new one.
        """
        adjusted = {
            source: counts - self._shortfall.get(source, Counter())
            for source, counts in sources.items()
        }
        largest: Counter[_QueueColumn] = Counter()
        for counts in adjusted.values():
            largest |= counts  # The union of two Counters keeps the maximum of each key.
        self._shortfall = {"workers": largest - adjusted.get("workers", Counter())}
        # The traffic has no deliveries. If the counters have none for a queue either, assume one
        # delivery for each completion or failure.
        for queue_id in {queue_id for queue_id, _ in largest}:
            if not (self._counter_totals and self._counter_totals[queue_id, "delivered"]):
                finished = largest[queue_id, "completed"] + largest[queue_id, "failed"]
                largest[queue_id, "delivered"] = finished
        return largest


def _by_time(
    traffic: Traffic, queue_ids: Mapping[str, int], now: int, by_minute: bool
) -> dict[int, _CountsBySource]:
    """Groups the traffic by sample time and source. With `by_minute`, a count belongs to the end of
    its minute; otherwise all belong to `now`."""
    grouped: dict[int, _CountsBySource] = defaultdict(lambda: defaultdict(Counter))
    existing_ids = {*queue_ids.values()}

    def add(minute_start: int, source: str, queue_id: int, column: str, number: int) -> None:
        sample_time = min(minute_start + SAMPLE_INTERVAL_MS, now) if by_minute else now
        if number and sample_time > now - MAX_SAMPLES * SAMPLE_INTERVAL_MS:
            grouped[sample_time][source][
                queue_id if queue_id in existing_ids else _DELETED_QUEUE, column
            ] += number

    row_counts = {
        "enqueued": traffic.sent,
        "completed": traffic.completed,
        "failed": traffic.failed,
    }
    for column, minutes in row_counts.items():
        for minute_start, counts in minutes.items():
            for queue_id, number in counts.items():
                add(minute_start, "rows", queue_id, column, number)
    for minute_start, queue_name, succeeded, failed in traffic.attempts:
        add(
            minute_start,
            "workers",
            queue_ids.get(queue_name, _DELETED_QUEUE),
            "completed",
            succeeded,
        )
        add(minute_start, "workers", queue_ids.get(queue_name, _DELETED_QUEUE), "failed", failed)
    return dict(grouped)


def _by_queue(counts: Counter[_QueueColumn]) -> EventsByQueue:
    grouped: dict[int, Counter[str]] = defaultdict(Counter)
    for (queue_id, column), number in counts.items():
        if number:
            grouped[queue_id][column] = number
    return dict(grouped)
