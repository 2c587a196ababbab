"""Counts message events, such as "enqueued" and "completed", for each queue's metrics.

The store reports each event after its transaction has committed. An event identifies its queue by
id, but the metrics show the queue's name.

A count in the metrics should never drop, so the counts of a deleted queue are kept under its name.
For example, the queue "emails" completes 5 messages, is deleted, and is created again with a new
id. If the new queue completes 2 messages, the metrics show 7 for "emails". A subscription is the
exception, because a site may have one for each visitor: its name and counts end with it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from math import inf
from typing import Final, Protocol

from mqlite.observation.deleted_queues import CountsByEvent, DeletedQueueCounts
from mqlite.observation.schema import FilterFailures, MessageEvents
from mqlite.observation.vocabulary import FILTER_EVENTS, FILTER_STAGES, MESSAGE_EVENTS, FilterStage
from mqlite.runtime.locks import new_lock

_MIN_GROWTH: Final = 64


class CommittedEvent(Protocol):
    """An `event` that happened to `count` messages of a queue."""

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

    def __init__(self, get_cached_queue_name: Callable[[int], str | None]) -> None:
        """`get_cached_queue_name` takes a queue's id, and returns None if the name is not
        cached, or is that of a subscription."""
        self.on_growth: Callable[[], None] = self.plan_next_check
        """Called when so many queues have got counts that some may have been deleted. It is called
        again only after `plan_next_check`."""
        self.on_queue_deleted: Callable[[int], None] = lambda _: None
        self._check_above: float = _MIN_GROWTH
        self._get_cached_queue_name = get_cached_queue_name
        self._lock = new_lock()
        """Held while a queue's counts move to `_deleted`, so that `snapshot` does not find them in
        both places."""
        self._counts_by_queue: dict[int, CountsByEvent] = {}
        self._names_by_id: dict[int, str] = {}
        """The names of the queues in `_counts_by_queue`, as far as the names are known."""
        self._unnamed_ids: set[int] = set()
        """The queues in `_counts_by_queue` whose names were not cached at their first event.
        `snapshot` fills in their names later."""
        self._names_at_last_snapshot: Mapping[int, str] = {}
        """The names of all queues that were live at the last `snapshot`, even those without events.
        `_deleted` forgets its oldest names to save memory, but must not forget these: a live queue
        may have reused the name of a deleted one."""
        self._deleted = DeletedQueueCounts()
        self._filter_failures: dict[FilterStage, int] = dict.fromkeys(FILTER_STAGES, 0)

    def count_event(self, committed: CommittedEvent) -> None:
        try:
            self._counts_by_queue[committed.queue_id][committed.event] += committed.count
        except KeyError:  # there is no counter for this queue, or none for this kind of event
            self._count_filter_failure_or_first_event(committed)

    def record_queue_deleted(self, queue_id: int, name: str = "") -> None:
        """Records that a queue was deleted, and moves its counts to `_deleted`. The caller omits
        `name` if it does not know the queue's name."""
        with self._lock:
            name = self._names_by_id.pop(queue_id, name)
            if not name:  # an earlier call for the same queue may have supplied the name
                name = self._deleted.names_by_id.get(queue_id, "")
            self._unnamed_ids.discard(queue_id)
            if name:
                self._deleted.remember_name(queue_id, name)
            counts = self._counts_by_queue.pop(queue_id, None)
            if counts is not None:
                self._deleted.add(name, counts, self._names_in_use)
        self.on_queue_deleted(queue_id)

    def plan_next_check(self) -> None:
        count = len(self._counts_by_queue)
        self._check_above = count + max(_MIN_GROWTH, count // 4)

    def _names_in_use(self) -> set[str]:
        """Returns all known names of live queues."""
        return {*self._names_by_id.values(), *self._names_at_last_snapshot.values()}

    def snapshot(
        self, live_names: Mapping[int, str], subscription_ids: Set[int] = frozenset()
    ) -> list[MessageEvents]:
        """Returns the current metrics: one count for each queue name and event.

        `live_names` maps the ids of all live queues to their names. The result includes all of
        these queues, with a count of zero for each event that has not happened.
        """
        totals: dict[str, CountsByEvent] = {}
        with self._lock:
            self._names_at_last_snapshot = live_names
            self._unnamed_ids -= subscription_ids
            self._save_missing_names(live_names)
            # Copy the data here, and add it up after releasing the lock. Adding up thousands of
            # queues under the lock would block the thread that counts events.
            counts_by_queue = self._counts_by_queue.copy()
            names = self._names_by_id.copy()
            deleted_counts = self._deleted.counts_by_name.copy()
        for queue_id, name in {**live_names, **names}.items():
            _add_to_totals(totals, name, counts_by_queue.get(queue_id, {}))
        for name, counts in deleted_counts.items():
            _add_to_totals(totals, name, counts)
        return [
            MessageEvents(queue=name, event=event, count=count)
            for name, counts in sorted(totals.items())
            for event, count in counts.items()
        ]

    def _save_missing_names(self, live_names: Mapping[int, str]) -> None:
        """Saves the names of the queues in `_unnamed_ids`. The caller holds the lock.

        A thread reads `live_names` before it takes the lock, so a slow thread can bring an old list
        that lacks a new queue. Without the saved name, that queue would vanish from the metrics.
        """
        newly_named = self._unnamed_ids & live_names.keys()
        self._names_by_id |= {queue_id: live_names[queue_id] for queue_id in newly_named}
        self._unnamed_ids -= newly_named

    def counts_by_queue_id(self) -> dict[int, Mapping[str, int]]:
        """Returns the counts by queue id. The special id 0 has the total for all deleted queues."""
        with self._lock:
            return {0: self._deleted.total.copy(), **self._counts_by_queue}

    def counted_queue_ids(self) -> set[int]:
        """Returns the ids of the queues that have counts and are not known to be deleted."""
        with self._lock:
            return set(self._counts_by_queue)

    def filter_failures(self) -> list[FilterFailures]:
        """Returns how many messages were not delivered because a subscription's filter failed. The
        `stage` says whether compiling or evaluating the filter failed.
        """
        return [FilterFailures(stage=stage, count=n) for stage, n in self._filter_failures.items()]

    def _count_filter_failure_or_first_event(self, committed: CommittedEvent) -> None:
        """Counts a queue's first event, or the failure of a subscription's filter."""
        stage = FILTER_EVENTS.get(committed.event)
        if stage is not None:
            self._filter_failures[stage] += committed.count
        elif committed.event in MESSAGE_EVENTS:
            self._count_first_event(committed)

    def _count_first_event(self, committed: CommittedEvent) -> None:
        """Creates a queue's counters and counts the event. If the queue was already deleted, the
        event is added to `_deleted` instead."""
        counts = dict.fromkeys(MESSAGE_EVENTS, 0)
        with self._lock:
            deleted_name = self._deleted.names_by_id.get(committed.queue_id)
            if deleted_name is not None:
                counts |= {committed.event: committed.count}
                self._deleted.add(deleted_name, counts, self._names_in_use)
                return
            name = self._get_cached_queue_name(committed.queue_id)
            if name is None:
                self._unnamed_ids.add(committed.queue_id)
            else:
                self._names_by_id[committed.queue_id] = name
            counts = self._counts_by_queue.setdefault(committed.queue_id, counts)
            if has_grown := len(self._counts_by_queue) > self._check_above:
                self._check_above = inf
        if has_grown:
            self.on_growth()
        # The increment must be the last step. If Ctrl-C interrupts this method, the store reports
        # the event again, and an earlier increment would then be repeated.
        counts[committed.event] += committed.count


def _add_to_totals(totals: dict[str, CountsByEvent], name: str, counts: CountsByEvent) -> None:
    total = totals.setdefault(name, dict.fromkeys(MESSAGE_EVENTS, 0))
    for event, count in counts.copy().items():
        total[event] += count
