"""Combines this process's counters with what the database shows of all processes' traffic.

The counters are exact, but begin when the queue is opened, and on a server they miss other processes.
The rows of `engine/activity/traffic.py` and the workers' reports cover all processes, but not every
message. Each source is therefore a lower bound, and a queue's count is the largest of them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from mqlite.embedded.stats_history import EVENTS, INTERVAL_MS, KEPT, EventsByQueue

if TYPE_CHECKING:
    from mqlite.engine.activity.traffic import Traffic, TrafficPosition

_DELETED_QUEUE: Final = 0
"""The queue id under which all deleted queues are counted."""

_QueueColumn = tuple[int, str]
"""A queue's id, and the name of a counter column such as "completed"."""
_Sources = dict[str, Counter[_QueueColumn]]


class Throughput:
    """Computes the event counts of each per-minute sample. Not thread-safe."""

    def __init__(self, counted_since: int) -> None:
        self.position: TrafficPosition | None = None
        self._counted_since = counted_since
        self._counted: Counter[_QueueColumn] | None = None
        self._unreported: _Sources = {}
        """For each source, the events that the last sample included but that the source had not
        reported yet."""

    @property
    def has_begun(self) -> bool:
        return self._counted is not None

    def samples(
        self,
        now: int,
        events: Mapping[int, Mapping[str, int]],
        traffic: Traffic | None,
        queues: Mapping[str, int],
    ) -> dict[int, EventsByQueue]:
        """Returns the event counts since the last call, by sample time.

        The last entry is for `now`. The first call also returns an entry for each earlier minute,
        back to the oldest traffic in the database.
        """
        first, stored = not self.has_begun, {}
        if traffic:
            # If the first read of the traffic failed, the next one covers a whole day. That must
            # not go into one sample, so it only sets the position.
            if first or self.position:
                stored = _by_time(traffic, queues, now, first)
            self.position = traffic.position
        earlier = range(min(stored, default=now), now, INTERVAL_MS)
        found = {at: self._largest(stored.get(at, {})) for at in earlier}
        own = self._growth(events)
        if first and now - self._counted_since > 2 * INTERVAL_MS:
            own.clear()  # These events did not all happen in the last minute.
        for at, counts in found.items():
            if at > self._counted_since:
                own -= counts
        found[now] = self._largest({**stored.get(now, {}), "counters": own})
        return {at: _by_queue(counts) for at, counts in found.items()}

    def _growth(self, events: Mapping[int, Mapping[str, int]]) -> Counter[_QueueColumn]:
        """Returns how much this process's counters have grown since the last call."""
        before: Counter[_QueueColumn] = Counter()
        for (queue, column), number in (self._counted or {}).items():
            before[queue if queue in events else _DELETED_QUEUE, column] += number
        self._counted = Counter(
            {
                (queue, column): sum(counts[event] for event in summed)
                for queue, counts in events.items()
                for column, summed in EVENTS.items()
            }
        )
        return self._counted - before

    def _largest(self, sources: _Sources) -> Counter[_QueueColumn]:
        """Returns the largest count among the sources, for each queue and column.

        A worker reports a completion slightly later, possibly in the next minute. So the events
        that the workers' reports lacked in one sample are subtracted from them in the next, to
        avoid counting them twice.
        """
        new = {
            name: counts - self._unreported.get(name, Counter()) for name, counts in sources.items()
        }
        largest: Counter[_QueueColumn] = Counter()
        for counts in new.values():
            largest |= counts
        self._unreported = {"workers": largest - new.get("workers", Counter())}
        for queue in {queue for queue, _ in largest}:
            if not (self._counted and self._counted[queue, "delivered"]):
                ended = largest[queue, "completed"] + largest[queue, "failed"]
                largest[queue, "delivered"] = ended
        return largest


def _by_time(
    traffic: Traffic, queues: Mapping[str, int], now: int, by_minute: bool
) -> dict[int, _Sources]:
    """Groups the traffic by sample time and source. With `by_minute`, a count belongs to the end of
    its minute; otherwise all belong to `now`."""
    found: dict[int, _Sources] = defaultdict(lambda: defaultdict(Counter))
    live = {*queues.values()}

    def add(start: int, source: str, queue: int, column: str, number: int) -> None:
        at = min(start + INTERVAL_MS, now) if by_minute else now
        if number and at > now - KEPT * INTERVAL_MS:
            found[at][source][queue if queue in live else _DELETED_QUEUE, column] += number

    rows = {"enqueued": traffic.sent, "completed": traffic.completed, "failed": traffic.failed}
    for column, minutes in rows.items():
        for start, counts in minutes.items():
            for queue, number in counts.items():
                add(start, "rows", queue, column, number)
    for start, name, succeeded, failed in traffic.attempts:
        add(start, "workers", queues.get(name, _DELETED_QUEUE), "completed", succeeded)
        add(start, "workers", queues.get(name, _DELETED_QUEUE), "failed", failed)
    return dict(found)


def _by_queue(counts: Counter[_QueueColumn]) -> EventsByQueue:
    found: dict[int, Counter[str]] = defaultdict(Counter)
    for (queue, column), number in counts.items():
        if number:
            found[queue][column] = number
    return dict(found)
