"""Estimates how many messages were enqueued, delivered, completed and failed in each minute.

The counts for one minute are called a *sample*. A sample has a count for each queue and *metric*,
such as "completed". The counts come from three sources, none of which sees every message:

- This process's event counters. They are exact, but start only when the process opens the database.
  They also miss the work of other processes that use the same database server.
- The rows that recent messages and jobs have left in the database.
- The numbers of succeeded and failed jobs, which workers report to the database with some delay.

The last two sources together are called the *traffic*. The caller reads the traffic from the
database, and passes it in as a `Traffic` object.

A source can miss events but never invents any, so the estimate is the largest of the three counts.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from mqlite.embedded.stats_history import (
    EVENTS_BY_METRIC,
    MAX_SAMPLES,
    SAMPLE_INTERVAL_MS,
    EventsByQueue,
)

if TYPE_CHECKING:
    from mqlite.engine.activity.traffic import Traffic, TrafficPosition

_DELETED_QUEUE: Final = 0
"""The queue id under which all deleted queues are counted."""

_MetricCounts = Counter[tuple[int, str]]
"""Numbers of events by queue id and metric, such as "completed"."""


class _TrafficCounts:
    """The part of the traffic that belongs to one sample."""

    def __init__(self) -> None:
        self.from_rows: _MetricCounts = Counter()
        """Counted from the rows that recent messages and jobs have left behind."""
        self.from_workers: _MetricCounts = Counter()
        """The outcomes of jobs, as workers have reported them."""


class ThroughputEstimator:
    """Computes the event counts for the per-minute samples of `StatsHistory`. Not thread-safe."""

    def __init__(self, counters_started_at: int) -> None:
        self.traffic_position: TrafficPosition | None = None
        """Where the last read of the traffic ended, and the next one starts."""
        self._counters_started_at = counters_started_at
        self._counter_totals: _MetricCounts | None = None
        """The totals of this process's counters at the last sample, or None before the first."""
        self._unreported_by_workers: _MetricCounts = Counter()
        """How many events the last sample included that workers had not reported yet."""

    @property
    def has_sampled(self) -> bool:
        return self._counter_totals is not None

    def take_samples(
        self,
        now: int,
        event_totals: Mapping[int, Mapping[str, int]],
        traffic: Traffic | None,
        queue_ids_by_name: Mapping[str, int],
    ) -> dict[int, EventsByQueue]:
        """Returns the new samples, keyed by the time of each sample.

        `event_totals` has the running totals of this process's counters, by queue id and event.
        `traffic` is None if the caller skipped reading the database, or if the read failed.

        A call normally returns a single sample, for `now`, with the events since the previous call.
        The first call also reconstructs the past: it adds a sample for each earlier minute, back to
        the oldest traffic in the database.
        """
        is_first_call = not self.has_sampled
        traffic_by_time = self._consume_traffic(traffic, queue_ids_by_name, now) if traffic else {}
        counts_by_time = self._estimate_past_samples(traffic_by_time, now) if is_first_call else {}
        counter_growth = self._take_counter_growth(event_totals)
        if is_first_call:
            counter_growth = self._without_past_events(counter_growth, counts_by_time, now)
        counts_by_time[now] = self._estimate_next_sample(
            traffic_by_time.get(now, _TrafficCounts()), from_counters=counter_growth
        )
        return {time: _group_by_queue(counts) for time, counts in counts_by_time.items()}

    def _estimate_past_samples(
        self, traffic_by_time: Mapping[int, _TrafficCounts], now: int
    ) -> dict[int, _MetricCounts]:
        """Reconstructs the samples before `now` from the traffic alone."""
        oldest_time = min(traffic_by_time, default=now)
        counts_by_time: dict[int, _MetricCounts] = {}
        for sample_time in range(oldest_time, now, SAMPLE_INTERVAL_MS):
            counts_by_time[sample_time] = self._estimate_next_sample(
                traffic_by_time.get(sample_time, _TrafficCounts()), from_counters=Counter()
            )
        return counts_by_time

    def _without_past_events(
        self, from_counters: _MetricCounts, past_samples: Mapping[int, _MetricCounts], now: int
    ) -> _MetricCounts:
        """Takes all events that the counters have seen since they started, and returns those that
        belong in the sample for `now`."""
        if now - self._counters_started_at > 2 * SAMPLE_INTERVAL_MS:
            # The counters have run for several minutes, and do not record when an event happened.
            # Putting all their events into one sample would show a false peak, so ignore them.
            return Counter()
        for sample_time, counts in past_samples.items():
            if sample_time > self._counters_started_at:
                # The counters were running in that minute, so they include its events too.
                from_counters = from_counters - counts
        return from_counters

    def _consume_traffic(
        self, traffic: Traffic, queue_ids_by_name: Mapping[str, int], now: int
    ) -> dict[int, _TrafficCounts]:
        """Returns the traffic grouped by sample time, and remembers where the next read starts."""
        covers_past_day = self.traffic_position is None  # true of the first successful read
        self.traffic_position = traffic.position
        if covers_past_day and self.has_sampled:
            # Earlier calls had no traffic, and took their samples without it. Discard the day's
            # events: the history cannot insert minutes before existing samples, and putting them
            # all into the current sample would show a false peak.
            return {}
        return _group_by_sample_time(
            traffic, queue_ids_by_name, now, spread_over_minutes=not self.has_sampled
        )

    def _take_counter_growth(self, event_totals: Mapping[int, Mapping[str, int]]) -> _MetricCounts:
        """Returns how much this process's counters have grown since the last call."""
        previous_totals: _MetricCounts = Counter()
        for (queue_id, metric), count in (self._counter_totals or {}).items():
            # When a queue is deleted, `event_totals` lists its counts under `_DELETED_QUEUE`. Move
            # the previous totals there too, or those counts would look like new events.
            current_id = queue_id if queue_id in event_totals else _DELETED_QUEUE
            previous_totals[current_id, metric] += count
        self._counter_totals = Counter(
            {
                (queue_id, metric): sum(totals[event] for event in events)
                for queue_id, totals in event_totals.items()
                for metric, events in EVENTS_BY_METRIC.items()
            }
        )
        return self._counter_totals - previous_totals

    def _estimate_next_sample(
        self, traffic: _TrafficCounts, from_counters: _MetricCounts
    ) -> _MetricCounts:
        """Estimates one sample, by taking the largest count among the sources for each queue and
        metric. Call this method once for each sample, oldest first."""
        # Workers report late, so a report may repeat events that the previous sample has counted.
        # Suppose that the rows showed 10 completions for that sample, but workers had reported only
        # 7. The other 3 are in this sample's reports, and must not be counted again.
        from_workers = traffic.from_workers - self._unreported_by_workers
        # The union of Counters keeps the maximum of each key.
        estimate = traffic.from_rows | from_workers | from_counters
        self._unreported_by_workers = estimate - from_workers
        self._fill_in_deliveries(estimate)
        return estimate

    def _fill_in_deliveries(self, estimate: _MetricCounts) -> None:
        """Adds a guess for the number of deliveries where no source knows that number.

        Only this process's counters record deliveries. If they have never seen a delivery from a
        queue, the guess is one delivery for each completion or failure in that queue.
        """
        for queue_id in {queue_id for queue_id, _ in estimate}:
            if not (self._counter_totals and self._counter_totals[queue_id, "delivered"]):
                finished = estimate[queue_id, "completed"] + estimate[queue_id, "failed"]
                estimate[queue_id, "delivered"] = finished


def _group_by_sample_time(
    traffic: Traffic, queue_ids_by_name: Mapping[str, int], now: int, *, spread_over_minutes: bool
) -> dict[int, _TrafficCounts]:
    """Assigns the traffic's counts to samples, and returns them by sample time.

    With `spread_over_minutes`, a count belongs to the sample at the end of its minute. Otherwise
    all counts belong to `now`. Samples that are too old for the history are left out.
    """
    grouped: dict[int, _TrafficCounts] = defaultdict(_TrafficCounts)

    def sample_for(minute_start: int) -> _TrafficCounts:
        if not spread_over_minutes:
            return grouped[now]
        minute_end = minute_start + SAMPLE_INTERVAL_MS
        return grouped[min(minute_end, now)]

    existing_ids = set(queue_ids_by_name.values())
    row_counts_by_metric = {
        "enqueued": traffic.sent,
        "completed": traffic.completed,
        "failed": traffic.failed,
    }
    for metric, counts_by_minute in row_counts_by_metric.items():
        for minute_start, counts_by_queue in counts_by_minute.items():
            for stored_id, count in counts_by_queue.items():
                queue_id = stored_id if stored_id in existing_ids else _DELETED_QUEUE
                if count:
                    sample_for(minute_start).from_rows[queue_id, metric] += count
    for minute_start, queue_name, succeeded, failed in traffic.attempts:
        queue_id = queue_ids_by_name.get(queue_name, _DELETED_QUEUE)
        for metric, count in (("completed", succeeded), ("failed", failed)):
            if count:
                sample_for(minute_start).from_workers[queue_id, metric] += count
    history_start = now - MAX_SAMPLES * SAMPLE_INTERVAL_MS
    return {time: counts for time, counts in grouped.items() if time > history_start}


def _group_by_queue(counts: _MetricCounts) -> EventsByQueue:
    grouped: dict[int, Counter[str]] = defaultdict(Counter)
    for (queue_id, metric), count in counts.items():
        if count:
            grouped[queue_id][metric] = count
    return dict(grouped)
