"""Per-minute statistics of the last day, kept in bounded memory.

A sample has counter columns (events during its minute), gauge columns (messages in each state at
its time), the age of the oldest message, and the mean duration of a write.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Mapping
from itertools import islice
from typing import Any, Final

from mqlite.engine.admin import inventory
from mqlite.observation.schema import Samples

SAMPLE_INTERVAL_MS: Final = 60_000
MAX_SAMPLES: Final = 24 * 60
"""How many samples the series for the total over all queues keeps."""
_SAMPLES_PER_QUEUE: Final = 6 * 60
_QUEUES: Final = 100
"""At most this many queues get a history of their own, which takes 4 MB in total."""

EVENTS_BY_COLUMN: Final = {
    "enqueued": ("enqueued",),
    "delivered": ("delivered",),
    "completed": ("completed", "receive_deleted"),
    "failed": ("abandoned", "rejected", "lock_expired"),
    "dead_lettered": ("dead_lettered",),
}
"""The counter columns of a sample, and the message events that each one adds up."""
_GAUGE_STATES: Final = {
    "active": "active",
    "locked": "locked",
    "scheduled": "scheduled",
    "deferred": "deferred",
    "dead_letters": "dead_lettered",
}
"""The gauge columns of a sample, and the message state that each one counts."""
_UNKNOWN: Final = -1
"""Stands for None in the integer arrays."""

EventsByQueue = Mapping[int, Mapping[str, int]]
"""The event counts of one sample, by queue id and column."""
WriteTotals = tuple[int, float]
"""The total number of writes, and their total duration in seconds."""


class StatsHistory:
    """The samples for all queues combined, and for individual active queues. Not thread-safe."""

    def __init__(self) -> None:
        self._total = _Series(MAX_SAMPLES)
        self._series_by_queue_id: dict[int, _Series] = {}
        self._ids_by_name: dict[str, int] = {}
        self._active_ids: set[int] = set()
        """The existing queues that have ever had an event. Only these get a series of their own."""
        self._previous_writes: WriteTotals = 0, 0.0
        """The write totals at the previous sample. The growth since then gives the mean write
        duration."""

    def is_sample_due(self, now: int) -> bool:
        """Whether a sample is due: a new minute has begun, or the clock was set back by more than a
        minute."""
        if not self._total.at:
            return True
        last = self._total.at[-1]
        return (
            now // SAMPLE_INTERVAL_MS > last // SAMPLE_INTERVAL_MS
            or now < last - SAMPLE_INTERVAL_MS
        )

    def add_samples(
        self,
        now: int,
        message_counts: inventory.Inventory | None,
        events_by_time: Mapping[int, EventsByQueue],
        writes: WriteTotals,
    ) -> None:
        """Adds a sample for each time in `events_by_time`, the last of which is `now`.

        `message_counts` describes the queues at `now`, so earlier samples have no gauges. It is
        None if the database could not be read.
        """
        write_count, write_seconds = (
            writes[0] - self._previous_writes[0],
            writes[1] - self._previous_writes[1],
        )
        self._previous_writes = writes
        write_us = round(1e6 * write_seconds / write_count) if write_count else _UNKNOWN
        for sample_time, events in events_by_time.items():
            queue_counts = message_counts.queues if message_counts and sample_time == now else None
            self._total.add(
                sample_time,
                queue_counts,
                events.values(),
                write_us if sample_time == now else _UNKNOWN,
            )
        if message_counts is None:
            for id_, series in self._series_by_queue_id.items():
                series.add(now, None, [events_by_time[now].get(id_, {})])
            return
        # Drop the series of deleted queues, and start one for each newly active queue, up to the
        # limit.
        existing = {queue.id: queue for queue in message_counts.queues}
        series_by_id = {
            id_: series for id_, series in self._series_by_queue_id.items() if id_ in existing
        }
        self._active_ids = existing.keys() & self._active_ids.union(*events_by_time.values())
        new_ids = (id_ for id_ in existing if id_ in self._active_ids and id_ not in series_by_id)
        series_by_id |= {
            id_: _Series(_SAMPLES_PER_QUEUE) for id_ in islice(new_ids, _QUEUES - len(series_by_id))
        }
        for sample_time, events in [*events_by_time.items()][-_SAMPLES_PER_QUEUE:]:
            for id_, series in series_by_id.items():
                series.add(
                    sample_time,
                    [existing[id_]] if sample_time == now else None,
                    [events.get(id_, {})],
                )
        self._series_by_queue_id = series_by_id
        self._ids_by_name = {existing[id_].name: id_ for id_ in series_by_id}

    def samples_since(self, after: int, queue: str) -> Samples:
        """Returns the samples later than `after` for one queue, or the totals over all queues if
        `queue` is empty. The result is empty for a queue that has no series of its own."""
        if not queue:
            return self._total.since(after)
        # The id 0 stands for a name without a series, and `_Series(0)` is an empty series.
        return self._series_by_queue_id.get(self._ids_by_name.get(queue, 0), _Series(0)).since(
            after
        )


class _Series:
    """A bounded time series, with one array for each column."""

    def __init__(self, max_samples: int) -> None:
        self.at = array("q")
        """The time of each sample, in ascending order."""
        self._max_samples = max_samples
        names = (*EVENTS_BY_COLUMN, *_GAUGE_STATES, "oldest_message_age_ms", "write_us")
        self._columns = {name: array("q") for name in names}

    def add(
        self,
        now: int,
        queues: Collection[inventory.QueueCounts] | None,
        events: Collection[Mapping[str, int]],
        write_us: int = _UNKNOWN,
    ) -> None:
        """Appends a sample that sums up these queues and event counts, and drops the oldest sample
        if the series is full. Without `queues`, the gauges are unknown."""
        sample = dict.fromkeys(self._columns, _UNKNOWN) | {"write_us": write_us}
        for name in EVENTS_BY_COLUMN:
            sample[name] = sum(each.get(name, 0) for each in events)
        if queues is not None:
            for name, state in _GAUGE_STATES.items():
                sample[name] = sum(getattr(queue, state) for queue in queues)
            oldest = min((each.oldest_at for each in queues if each.oldest_at), default=now)
            sample["oldest_message_age_ms"] = max(now - oldest, 0)
        # If the clock was set back, drop the samples that now lie in the future.
        earlier_count = bisect_left(self.at, now)
        del self.at[earlier_count:]
        self.at.append(now)
        del self.at[: -self._max_samples]
        for name, column in self._columns.items():
            del column[earlier_count:]
            column.append(sample[name])
            del column[: -self._max_samples]

    def since(self, after: int) -> Samples:
        first = bisect_right(self.at, after)
        columns: dict[str, Any] = {
            name: [None if value == _UNKNOWN else value for value in column[first:]]
            for name, column in self._columns.items()
        }
        columns["write_ms"] = [us if us is None else us / 1000 for us in columns.pop("write_us")]
        return Samples(interval_ms=SAMPLE_INTERVAL_MS, at_ms=[*self.at[first:]], **columns)
