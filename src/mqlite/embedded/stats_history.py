"""Per-minute statistics of the last day, kept in bounded memory."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Mapping
from itertools import islice
from typing import Any, Final

from mqlite.engine.admin import inventory
from mqlite.observation.schema import Samples

INTERVAL_MS: Final = 60_000
_KEPT: Final = 24 * 60
_KEPT_OF_QUEUE: Final = 6 * 60
_QUEUES: Final = 100
"""So many queues have a past of their own, of 4 MB together."""

_EVENTS: Final = {
    "enqueued": ("enqueued",),
    "delivered": ("delivered",),
    "completed": ("completed", "receive_deleted"),
    "failed": ("abandoned", "rejected", "lock_expired"),
    "dead_lettered": ("dead_lettered",),
}
"""What is counted, and the events that it sums up."""
_GAUGES: Final = {
    "active": "active",
    "locked": "locked",
    "scheduled": "scheduled",
    "deferred": "deferred",
    "dead_letters": "dead_lettered",
}
"""What there was, and the state that it was in."""
_UNKNOWN: Final = -1

Events = Mapping[str, int]
Writes = tuple[int, float]
"""How many there were, and how many seconds they took."""


class Past:
    """The samples of all queues together, and of some alone. One thread at a time."""

    def __init__(self, counted_since: int) -> None:
        self._counted_since = counted_since
        self._all = _Series(_KEPT)
        self._queues: dict[int, _Series] = {}
        self._names: dict[str, int] = {}
        self._writes: Writes = 0, 0.0

    def due(self, now: int) -> bool:
        """Whether a minute has begun since the last sample, or the clock was set back by more."""
        if not self._all.at:
            return True
        last = self._all.at[-1]
        return now // INTERVAL_MS > last // INTERVAL_MS or now < last - INTERVAL_MS

    def add(
        self,
        now: int,
        found: inventory.Inventory | None,
        events: Mapping[int, Events],
        writes: Writes,
    ) -> None:
        """Remember what queues hold, None where nobody knows, and what was counted so far: events
        by the id of their queue, 0 for those that are gone."""
        number, seconds = writes[0] - self._writes[0], writes[1] - self._writes[1]
        self._writes = writes
        # What was counted over a long time before the first sample did not happen in its minute.
        late = not self._all.at and now - self._counted_since > 2 * INTERVAL_MS
        write_us = round(1e6 * seconds / number) if number else _UNKNOWN
        self._all.add(now, None if found is None else found.queues, events.values(), write_us, late)
        if found is None:
            for id_, series in self._queues.items():
                series.add(now, None, [events[id_]] if id_ in events else [])
            return
        there = {queue.id: queue for queue in found.queues}
        kept = {id_: series for id_, series in self._queues.items() if id_ in there}
        busy = (id_ for id_ in there if id_ in events and id_ not in kept)
        kept |= {id_: _Series(_KEPT_OF_QUEUE) for id_ in islice(busy, _QUEUES - len(kept))}
        for id_, series in kept.items():
            series.add(now, [there[id_]], [events[id_]], late=late)
        self._queues = kept
        self._names = {there[id_].name: id_ for id_ in kept}

    def since(self, after: int, queue: str) -> Samples:
        """The samples after a time, of all queues or of one; none where that has no past."""
        if not queue:
            return self._all.since(after)
        return self._queues.get(self._names.get(queue, 0), _Series(0)).since(after)


class _Series:
    """A number for each column and sample; what is counted, as it grew since the one before."""

    def __init__(self, kept: int) -> None:
        self.at = array("q")
        self._kept = kept
        names = (*_EVENTS, *_GAUGES, "oldest_message_age_ms", "write_us")
        self._columns = {name: array("q") for name in names}
        self._counted = dict.fromkeys(_EVENTS, 0)

    def add(
        self,
        now: int,
        queues: Collection[inventory.QueueCounts] | None,
        events: Collection[Events],
        write_us: int = _UNKNOWN,
        late: bool = False,
    ) -> None:
        sample = dict.fromkeys(self._columns, _UNKNOWN) | {"write_us": write_us}
        for name, summed in _EVENTS.items():
            total = sum(each[event] for each in events for event in summed)
            # A queue that is deleted has no counts of its own any more.
            sample[name] = _UNKNOWN if late else max(total - self._counted[name], 0)
            self._counted[name] = total
        if queues is not None:
            for name, state in _GAUGES.items():
                sample[name] = sum(getattr(queue, state) for queue in queues)
            oldest = min((each.oldest_at for each in queues if each.oldest_at), default=now)
            sample["oldest_message_age_ms"] = max(now - oldest, 0)
        earlier = bisect_left(self.at, now)  # all of them, unless the clock was set back
        del self.at[earlier:]
        self.at.append(now)
        del self.at[: -self._kept]
        for name, column in self._columns.items():
            del column[earlier:]
            column.append(sample[name])
            del column[: -self._kept]

    def since(self, after: int) -> Samples:
        first = bisect_right(self.at, after)
        told: dict[str, Any] = {
            name: [None if value == _UNKNOWN else value for value in column[first:]]
            for name, column in self._columns.items()
        }
        told["write_ms"] = [us if us is None else us / 1000 for us in told.pop("write_us")]
        return Samples(interval_ms=INTERVAL_MS, at_ms=[*self.at[first:]], **told)
