"""Keeps the per-minute statistics of the last day, in bounded memory.

A sample has the numbers of events during its minute, such as deliveries, and the numbers of
messages in each state at its end. It also has the age of the oldest message and the mean duration
of a write. `Observer` adds the samples.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from mqlite.engine.admin import inventory
from mqlite.observation.schema import Samples

SAMPLE_INTERVAL_MS: Final = 60_000
MAX_SAMPLES: Final = 24 * 60
"""How many samples the series for the total over all queues keeps."""
_SAMPLES_PER_QUEUE: Final = 6 * 60
_MAX_TRACKED_QUEUES: Final = 100
"""At most this many queues get a history of their own, which takes 4 MB in total."""

EVENTS_BY_METRIC: Final = {
    "enqueued": ("enqueued",),
    "delivered": ("delivered",),
    "completed": ("completed", "receive_deleted"),
    "failed": ("abandoned", "rejected", "lock_expired"),
    "dead_lettered": ("dead_lettered",),
}
"""The metrics that count events, and the message events that each one adds up."""
_STATE_BY_METRIC: Final = {
    "active": "active",
    "locked": "locked",
    "scheduled": "scheduled",
    "deferred": "deferred",
    "dead_letters": "dead_lettered",
}
"""The metrics that count messages, and the message state that each one counts."""
_UNKNOWN: Final = -1
"""Stands for None in the integer arrays."""

EventsByQueue = Mapping[int, Mapping[str, int]]
"""The event counts of one sample, by queue id and metric."""


class WriteTotals(NamedTuple):
    """Running totals over all writes to the database."""

    writes: int
    seconds: float


class StatsHistory:
    """The samples for all queues combined, and for individual queues. Not thread-safe."""

    def __init__(self) -> None:
        self._total = _Series(MAX_SAMPLES)
        self._series_by_queue_id: dict[int, _Series] = {}
        self._ids_by_name: dict[str, int] = {}
        self._ids_with_events: set[int] = set()
        """The existing queues that have ever had an event. Only these get a series of their own."""
        self._previous_write_totals = WriteTotals(writes=0, seconds=0.0)

    def is_sample_due(self, now: int) -> bool:
        """Whether a sample is due: a new minute has begun, or the clock was set back by more than a
        minute."""
        if not self._total.sample_times:
            return True
        last = self._total.sample_times[-1]
        return (
            now // SAMPLE_INTERVAL_MS > last // SAMPLE_INTERVAL_MS
            or now < last - SAMPLE_INTERVAL_MS
        )

    def add_samples(
        self,
        now: int,
        message_counts: inventory.Inventory | None,
        events_by_time: Mapping[int, EventsByQueue],
        write_totals: WriteTotals,
    ) -> None:
        """Adds a sample for each time in `events_by_time`. The last of those times is `now`; any
        others are earlier minutes whose events are being filled in.

        `message_counts` describes the queues at `now`, so the earlier samples get only events. It
        is None if the database could not be read.
        """
        mean_write_us = self._take_mean_write_us(write_totals)
        current_queues = message_counts.queues if message_counts else None

        # The total over all queues.
        for sample_time, events in events_by_time.items():
            if sample_time == now:
                self._total.add(now, events.values(), current_queues, mean_write_us)
            else:
                self._total.add(sample_time, events.values())

        # The individual queues.
        if message_counts is None:
            # We do not know which queues exist, so only extend the series that we already have.
            for queue_id, series in self._series_by_queue_id.items():
                series.add(now, [events_by_time[now].get(queue_id, {})])
            return
        queues_by_id = {queue.id: queue for queue in message_counts.queues}
        self._update_tracked_queues(queues_by_id, events_by_time.values())
        for sample_time, events in [*events_by_time.items()][-_SAMPLES_PER_QUEUE:]:
            for queue_id, series in self._series_by_queue_id.items():
                queues = [queues_by_id[queue_id]] if sample_time == now else None
                series.add(sample_time, [events.get(queue_id, {})], queues)

    def _take_mean_write_us(self, totals: WriteTotals) -> int:
        """Returns the mean duration of the writes since the previous call, in microseconds."""
        writes = totals.writes - self._previous_write_totals.writes
        seconds = totals.seconds - self._previous_write_totals.seconds
        self._previous_write_totals = totals
        return round(1e6 * seconds / writes) if writes else _UNKNOWN

    def _update_tracked_queues(
        self,
        existing_queues: Mapping[int, inventory.QueueCounts],
        new_events: Collection[EventsByQueue],
    ) -> None:
        """Drops the series of deleted queues, and starts one for each queue that has had an event,
        up to the limit."""
        # Add the ids of the queues with new events, and forget the ids of deleted queues.
        self._ids_with_events = existing_queues.keys() & self._ids_with_events.union(*new_events)
        tracked = {
            queue_id: series
            for queue_id, series in self._series_by_queue_id.items()
            if queue_id in existing_queues
        }
        for queue_id in existing_queues:
            needs_series = queue_id in self._ids_with_events and queue_id not in tracked
            if needs_series and len(tracked) < _MAX_TRACKED_QUEUES:
                tracked[queue_id] = _Series(_SAMPLES_PER_QUEUE)
        self._series_by_queue_id = tracked
        self._ids_by_name = {existing_queues[queue_id].name: queue_id for queue_id in tracked}

    def samples_since(self, after: int, queue: str) -> Samples:
        """Returns the samples later than `after` for one queue, or the totals over all queues if
        `queue` is empty. The result is empty for a queue that has no series of its own."""
        if not queue:
            series = self._total
        elif queue in self._ids_by_name:
            series = self._series_by_queue_id[self._ids_by_name[queue]]
        else:
            series = _Series(max_samples=0)
        return series.samples_since(after)


class _Series:
    """A bounded time series, with one array for each metric."""

    def __init__(self, max_samples: int) -> None:
        self.sample_times = array("q")
        """Epoch milliseconds, in ascending order."""
        self._max_samples = max_samples
        metrics = (
            *EVENTS_BY_METRIC,
            *_STATE_BY_METRIC,
            "oldest_message_age_ms",
            "longest_wait_ms",
            "write_us",
        )
        self._values_by_metric = {metric: array("q") for metric in metrics}

    def add(
        self,
        now: int,
        events: Collection[Mapping[str, int]],
        queues: Collection[inventory.QueueCounts] | None = None,
        write_us: int = _UNKNOWN,
    ) -> None:
        """Appends a sample that sums up these queues and event counts, and drops the oldest sample
        if the series is full. Without `queues`, the message counts and the age are unknown."""
        sample = dict.fromkeys(self._values_by_metric, _UNKNOWN) | {"write_us": write_us}
        for metric in EVENTS_BY_METRIC:
            sample[metric] = sum(each.get(metric, 0) for each in events)
        if queues is not None:
            for metric, state in _STATE_BY_METRIC.items():
                sample[metric] = sum(getattr(queue, state) for queue in queues)
            oldest = min(
                (each.oldest_enqueued_at for each in queues if each.oldest_enqueued_at), default=now
            )
            sample["oldest_message_age_ms"] = max(now - oldest, 0)
            sample["longest_wait_ms"] = max(
                (each.longest_wait_ms(now) for each in queues), default=0
            )
        # If the clock was set back, drop the samples that now lie in the future.
        earlier_count = bisect_left(self.sample_times, now)
        del self.sample_times[earlier_count:]
        self.sample_times.append(now)
        del self.sample_times[: -self._max_samples]
        for metric, values in self._values_by_metric.items():
            del values[earlier_count:]
            values.append(sample[metric])
            del values[: -self._max_samples]

    def samples_since(self, after: int) -> Samples:
        first = bisect_right(self.sample_times, after)
        fields: dict[str, Any] = {
            metric: [None if value == _UNKNOWN else value for value in values[first:]]
            for metric, values in self._values_by_metric.items()
        }
        fields["write_ms"] = [us if us is None else us / 1000 for us in fields.pop("write_us")]
        return Samples(interval_ms=SAMPLE_INTERVAL_MS, at_ms=[*self.sample_times[first:]], **fields)
