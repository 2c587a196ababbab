"""Counts message events, such as "enqueued" and "completed", for each queue. The events are the
effects of a transaction, and are counted after it has committed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Final, Protocol

from mqlite.observation.schema import FilterFailures, MessageEvents
from mqlite.observation.vocabulary import FILTER_EVENTS, FILTER_STAGES, MESSAGE_EVENTS, FilterStage
from mqlite.runtime.locks import new_lock

MAX_DELETED_QUEUES: Final = 1_000
"""How many deleted queues keep their counts by name; older ones are evicted. The limit is needed
because a program may create and delete queues indefinitely."""

_EVICTION_BATCH: Final = 100
"""How many deleted queues are evicted together, because each eviction scans the names of all
queues."""

_EventCounts = dict[str, int]
"""One queue's number of messages for each event."""


class EventCount(Protocol):
    """An `event` that happened to `number` messages of a queue."""

    @property
    def event(self) -> str: ...
    @property
    def queue_id(self) -> int: ...
    @property
    def count(self) -> int: ...


class MessageEventCounter:
    """Counts committed events by queue. Thread-safe.

    The counts of a live (existing) queue are kept by id, and those of a deleted queue by name.
    """

    def __init__(self, name_of: Callable[[int], str | None]) -> None:
        """`name_of` returns a queue's name from a cache, or None if that would need a database
        query."""
        self._name_of = name_of
        self._lock = new_lock()
        """Held while counts move from a live queue to the deleted ones, so that a snapshot does not
        count them twice."""
        self._counts_by_queue: dict[int, _EventCounts] = {}
        self._names: dict[int, str] = {}
        """The names of the queues in `_counts_by_queue` by id, except those in `_unnamed_ids`."""
        self._unnamed_ids: set[int] = set()
        """The ids of queues that have counts but whose names are not known yet."""
        self._live_names: Mapping[int, str] = {}
        """The names of all live queues by id, as of the latest `snapshot`."""
        self._deleted_counts_by_name: dict[str, _EventCounts] = {}
        """The counts of deleted queues by name, oldest first. Keeping them prevents a metric from
        dropping when its queue is deleted."""
        self._deleted_total: Counter[str] = Counter()
        """The total for all deleted queues, including evicted ones."""
        self._evict_above = MAX_DELETED_QUEUES
        """Eviction starts when more deleted queues than this are kept."""
        self._deleted_names_by_id: dict[int, str] = {}
        """The names of recently deleted queues by id. An event that another process committed may
        be noticed only after the queue's deletion, and is then counted under this name."""
        self._filter_failures: dict[FilterStage, int] = dict.fromkeys(FILTER_STAGES, 0)

    def count_event(self, effect: EventCount) -> None:
        """Adds one committed event to its queue's counts."""
        try:
            self._counts_by_queue[effect.queue_id][effect.event] += effect.count
        except KeyError:
            self._count_without_counter(effect)

    def record_queue_deleted(self, queue_id: int, name: str = "") -> None:
        """Records that a queue was deleted. Its counts are kept, under its name if that is given or
        known."""
        with self._lock:
            name = self._names.pop(queue_id, name) or self._deleted_names_by_id.get(queue_id, "")
            self._unnamed_ids.discard(queue_id)
            self._deleted_names_by_id[queue_id] = name
            if len(self._deleted_names_by_id) > MAX_DELETED_QUEUES:
                del self._deleted_names_by_id[next(iter(self._deleted_names_by_id))]
            counts = self._counts_by_queue.pop(queue_id, None)
            if counts is not None:
                self._add_deleted(name, counts)

    def snapshot(self, live: Mapping[int, str]) -> list[MessageEvents]:
        """Returns the counts by queue name and event. `live` maps the ids of all live queues to
        their names; each of them gets every event, even with a count of zero."""
        totals: dict[str, _EventCounts] = {}
        with self._lock:
            self._live_names = live
            # Take the missing names from `live`, and keep them. Another thread may call next with
            # an outdated `live` that lacks these queues, and must still report their counts.
            newly_named = self._unnamed_ids & live.keys()
            self._names |= {queue_id: live[queue_id] for queue_id in newly_named}
            self._unnamed_ids -= newly_named
            # Only copy under the lock. Iterating over thousands of queues here would block the
            # thread that counts committed events.
            counts_by_queue, names, deleted_counts = (
                self._counts_by_queue.copy(),
                self._names.copy(),
                self._deleted_counts_by_name.copy(),
            )
        for queue_id, name in {**live, **names}.items():
            _add(totals, name, counts_by_queue.get(queue_id, {}))
        for name, counts in deleted_counts.items():
            _add(totals, name, counts)
        return [
            MessageEvents(queue=name, event=event, count=count)
            for name, counts in sorted(totals.items())
            for event, count in counts.items()
        ]

    def counts_by_queue_id(self) -> dict[int, Mapping[str, int]]:
        """Returns the counts by queue id. The counts of all deleted queues are added up under 0,
        which is no queue's id."""
        with self._lock:
            return {0: self._deleted_total.copy(), **self._counts_by_queue}

    def counted_queue_ids(self) -> set[int]:
        """Returns the ids of the queues that have counts and are not known to be deleted."""
        with self._lock:
            return set(self._counts_by_queue)

    def filter_failures(self) -> list[FilterFailures]:
        """Returns how many messages missed a subscription because its filter failed."""
        return [FilterFailures(stage=stage, count=n) for stage, n in self._filter_failures.items()]

    def _count_without_counter(self, effect: EventCount) -> None:
        """Counts an event that has no counter yet: a queue's first event, or a filter failure."""
        stage = FILTER_EVENTS.get(effect.event)
        if stage is not None:
            self._filter_failures[stage] += effect.count
        elif effect.event in MESSAGE_EVENTS:
            self._count_first_event(effect)

    def _count_first_event(self, effect: EventCount) -> None:
        """Creates a queue's counters and counts the event. A deleted queue's event goes to the
        counts that are kept by name."""
        counts = dict.fromkeys(MESSAGE_EVENTS, 0)
        with self._lock:
            deleted_name = self._deleted_names_by_id.get(effect.queue_id)
            if deleted_name is not None:
                self._add_deleted(deleted_name, counts | {effect.event: effect.count})
                return
            name = self._name_of(effect.queue_id)
            if name is None:
                self._unnamed_ids.add(effect.queue_id)
            else:
                self._names[effect.queue_id] = name
            counts = self._counts_by_queue.setdefault(effect.queue_id, counts)
        # If a signal interrupts this method, it is called again. So increment last, with no
        # function call at which the signal could strike, to avoid counting the event twice.
        counts[effect.event] += effect.count

    def _add_deleted(self, name: str, counts: _EventCounts) -> None:
        """Adds a deleted queue's counts to those kept by name, and evicts the oldest names if there
        are too many. An empty `name` means that the name is unknown.

        A name that a recreated queue uses is never evicted, because that queue's metrics include
        the old counts and must not drop.
        """
        self._deleted_total.update(counts)
        if not name:
            return
        previous = self._deleted_counts_by_name.pop(name, dict.fromkeys(MESSAGE_EVENTS, 0))
        self._deleted_counts_by_name[name] = {
            event: previous[event] + number for event, number in counts.items()
        }
        if len(self._deleted_counts_by_name) > self._evict_above:
            names_in_use = {
                *self._names.values(),
                *self._live_names.values(),
            }
            evictable = (name for name in self._deleted_counts_by_name if name not in names_in_use)
            # Evict down to `_EVICTION_BATCH` below the limit.
            for oldest in list(
                islice(
                    evictable,
                    len(self._deleted_counts_by_name) - MAX_DELETED_QUEUES + _EVICTION_BATCH,
                )
            ):
                del self._deleted_counts_by_name[oldest]
            # If names in use could not be evicted, raise the threshold, so that the next deletion
            # does not repeat the scan.
            self._evict_above = max(
                MAX_DELETED_QUEUES, len(self._deleted_counts_by_name) + _EVICTION_BATCH
            )


def _add(totals: dict[str, _EventCounts], name: str, counts: _EventCounts) -> None:
    total = totals.setdefault(name, dict.fromkeys(MESSAGE_EVENTS, 0))
    for event, number in counts.copy().items():
        total[event] += number
