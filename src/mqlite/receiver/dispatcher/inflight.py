"""Tracks the messages that a dispatcher holds, and decides from which queue to claim how many more.

A lane is the state of one queue in one process, a group has all lanes of a process, and a slot is a
lane's capacity for one batch (one handler call).
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from mqlite.clock import Clock
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.state import Batch, Claim, LaneGroup, QueueLane
from mqlite.types.limits import MAX_BATCH

MAX_UNSETTLED: Final = 2 * MAX_BATCH
"""How many finished messages of a queue may wait to be settled before claims pause."""
PREFETCH_WINDOW_MS: Final = 50
"""A lane prefetches as many messages as its handlers finished within this period."""
_RANK: Final = attrgetter("rank")
_TAKEN: Final = attrgetter("taken")


class SlotReservation(NamedTuple):
    """The slots reserved for one claim, of which `idle` have a handler that could start
    immediately.

    A claim that adds to a partial batch needs no new slot.
    """

    lane: QueueLane
    slots: int
    idle: int


class InFlight:
    """Allocates slots. A batch occupies one from the claim until its handler ends; its messages
    then wait to be settled.

    A lane has one slot for each concurrent handler. While its handlers are fast and the queue has a
    backlog, it gets extra slots for prefetching, which are refilled when half of them are free.

    A redelivered message may have crashed the process last time, and would take all other held
    messages with it again. So after a redelivery a lane holds no more messages than it has
    handlers, including finished messages that are not settled yet.
    """

    may_claim: Callable[[], object]
    """Called when `reserve` may succeed again."""

    def __init__(
        self, groups: Sequence[LaneGroup], clock: Clock, draining: Callable[[], object]
    ) -> None:
        """After `stop`, the callback `draining` is called whenever the held messages change."""
        self.groups = groups
        self.strict_order = groups[0].strict_order
        self.stopped = False
        self._rotation = [*groups]
        self._clock = clock
        self._draining = draining
        self._lock = threading.Lock()
        self._ready = dict.fromkeys(groups[0].lanes)
        """The queues that may have messages."""
        self._filling: dict[QueueLane, None] = {}
        self._unsettled: dict[Claim, None] = {}

    def reserve(self) -> SlotReservation | None:
        """Reserves slots for the next claim, or returns None if no lane may claim. The least busy
        process is preferred."""
        with self._lock:
            if self.stopped:
                return None
            for lane in self._filling:
                if lane.queue in self._ready or fill_deadline(lane) <= self._clock.elapsed():
                    self._ready.pop(lane.queue, None)
                    return SlotReservation(lane, 0, 1)
            for group in sorted(self._rotation, key=_TAKEN):
                if not group.paused and (reservation := self._choose(group)):
                    self._rotation.remove(group)
                    self._rotation.append(group)
                    return reservation
        return None

    @property
    def has_ready(self) -> bool:
        return bool(self._ready)

    def fill_deadline(self) -> int:
        """Returns the earliest time at which a partial batch must start."""
        return min(map(fill_deadline, self._filling), default=NEVER)

    def _choose(self, group: LaneGroup) -> SlotReservation | None:
        """Reserves slots in the group's lowest-ranked lane that may have messages and has free
        slots."""
        for lane in sorted([group.lanes[queue] for queue in self._ready], key=_RANK):
            if slots := min(self._free(lane), 1 if lane.settings.batch else MAX_BATCH):
                idle = min(self._idle(lane), slots)
                # Cleared before the claim, so that a hint that arrives during it is not lost.
                del self._ready[lane.queue]
                group.rank = lane.rank
                self._take(lane, slots)
                return SlotReservation(lane, slots, idle)
            if lane.taken < lane.concurrency and group.taken >= group.max_running:
                # This lane waits for `max_running`, so later lanes must not prefetch and keep the
                # pool full.
                break
        return None

    def _idle(self, lane: QueueLane) -> int:
        """Returns how many more handlers the lane could start immediately."""
        return max(min(lane.concurrency - lane.taken, lane.group.max_running - lane.group.taken), 0)

    def _free(self, lane: QueueLane) -> int:
        """Returns how many slots the lane may reserve now, including those for prefetching. Also
        updates its `refill_at`."""
        slots, idle = lane.concurrency, self._idle(lane)
        if not (lane.redelivered or lane.group.ordered) and not lane.no_backlog:
            since = self._clock.elapsed() - PREFETCH_WINDOW_MS
            while lane.recent_ends and lane.recent_ends[0] <= since:
                lane.recent_ends.popleft()
            slots = max(slots, len(lane.recent_ends))
        lane.refill_at = max(slots // 2, lane.concurrency - 1)
        first = lane.must_start
        if lane.taken > lane.refill_at or (first and first.began is None):
            return 0
        max_held = lane.concurrency + (0 if lane.redelivered else MAX_UNSETTLED)
        free = max(min(slots, max_held - lane.unsettled) - lane.taken, 0)
        return free if slots > lane.concurrency else min(free, idle)

    def _take(self, lane: QueueLane, slots: int) -> None:
        lane.taken += slots
        lane.group.taken += slots

    def admit(
        self, reservation: SlotReservation, batches: Sequence[Batch], *, singly: bool
    ) -> None:
        """Assigns the reserved slots to these batches, and frees the remaining slots.

        With `singly`, a message that may be on its final delivery must start before the next claim.
        """
        lane, slots, idle = reservation
        with self._lock:
            lane.group.batches.update(dict.fromkeys(batches))
            self._take(lane, len(batches) - slots)
            lane.no_backlog = len(batches) < slots or slots <= idle
            counts = [c.message.delivery_count for b in batches for c in b.claims]
            lane.redelivered = max(counts, default=0) > 1
            # A claim returns at most one final delivery, and stops before a second one.
            maybe_last = singly and (len(batches) == 1 or lane.redelivered)
            lane.must_start = batches[-1] if maybe_last else None
            if not self.strict_order:
                lane.rank += len(batches) / lane.settings.weight
            if self.stopped:
                self._draining()

    def began(self, batch: Batch) -> None:
        """Lets claims resume if they were waiting for this batch to start."""
        if batch.lane.must_start is batch and batch.lane.taken <= batch.lane.refill_at:
            self.may_claim()

    def fill(self, lane: QueueLane, batch: Batch | None) -> None:
        """Sets the partial batch that waits for more messages, or clears it with None."""
        with self._lock:
            lane.filling = batch
            if batch is None:
                self._filling.pop(lane, None)
            else:
                self._filling[lane] = None

    def take_unfilled(self) -> list[Batch]:
        """Returns the partial batches, and stops filling them."""
        batches = [lane.filling for lane in self._filling if lane.filling]
        for batch in batches:
            self.fill(batch.lane, None)
        return batches

    def add(self, batch: Batch, claims: Sequence[Claim]) -> bool:
        """Adds claims to a partial batch. Returns False if the batch was released meanwhile."""
        with self._lock:
            if held := batch in batch.lane.group.batches:
                batch.claims += claims
            return held

    def may_have_messages(self, queues: Iterable[str]) -> bool:
        """Marks the queues as worth a claim. Returns whether any was not marked before."""
        with self._lock:
            new = [queue for queue in queues if queue not in self._ready]
            for queue in new:
                self._ready[queue] = None
                for group in () if self.strict_order else self.groups:
                    lane = group.lanes[queue]
                    # A queue must not accumulate priority while it is empty.
                    lane.rank = max(lane.rank, group.rank)
            if self._ready:
                self.may_claim()
        return bool(new)

    def ended(self, batches: Iterable[Batch]) -> list[Batch]:
        """Frees the batches' slots, and marks their messages as waiting to be settled. Returns the
        batches that had not ended before."""
        ended, changed, now = [], False, self._clock.elapsed()
        with self._lock:
            for batch in batches:
                lane = batch.lane
                group = lane.group
                if group.batches.pop(batch, True):
                    continue
                ended.append(batch)
                for claim in batch.claims:
                    self._unsettled[claim] = None
                lane.unsettled += len(batch.claims)
                lane.taken -= 1
                group.taken -= 1
                if lane.must_start is batch:
                    lane.must_start = None
                # Released without starting: the handlers have slowed down, so stop prefetching.
                if batch.began is None:
                    lane.recent_ends.clear()
                else:
                    lane.recent_ends.append(now)
                    lane.no_backlog &= lane.queue not in self._ready
                if lane.taken <= lane.refill_at or group.taken == group.max_running - 1:
                    changed = True
            if changed or self.stopped:
                self._changed()
        return ended

    def settled(self, claims: Iterable[Claim]) -> None:
        """Forgets claims that need no further work."""
        with self._lock:
            for claim in claims:
                if claim in self._unsettled:
                    del self._unsettled[claim]
                    claim.lane.unsettled -= 1
                claim.clear_references()
            self._changed()

    def stop(self) -> None:
        """Makes all further reservations fail."""
        with self._lock:
            self.stopped = True

    def held(self) -> list[Claim]:
        """Returns all claims: those that are waiting, running or not yet settled."""
        with self._lock:
            running = [c for group in self.groups for batch in group.batches for c in batch.claims]
            return [*running, *self._unsettled]

    def batches(self) -> list[Batch]:
        """Returns the batches that are running or waiting for a handler."""
        with self._lock:
            return [batch for group in self.groups for batch in group.batches]

    def prefetched(self) -> list[Batch]:
        """Returns the batches for which no handler is free, newest first."""
        batches, found = self.batches(), []
        held = Counter(batch.lane for batch in batches)
        totals = Counter(batch.lane.group for batch in batches)
        for batch in reversed(batches):
            lane = batch.lane
            over = held[lane] > lane.concurrency or totals[lane.group] > lane.group.max_running
            if batch.began is None and over:
                found.append(batch)
                held[lane] -= 1
                totals[lane.group] -= 1
        return found

    def has_prefetched(self, lane: QueueLane) -> bool:
        """Returns whether the lane has batches that wait for a handler.

        Taken slots alone do not prove that, because those reserved by a long poll are still empty.
        """
        group = lane.group
        return len(group.batches) > min(lane.concurrency, group.max_running) and (
            lane.taken > lane.concurrency or group.taken > group.max_running
        )

    @property
    def empty(self) -> bool:
        with self._lock:
            return not (self._unsettled or any(group.taken for group in self.groups))

    def _changed(self) -> None:
        if self.stopped:
            self._draining()
        elif self._ready:
            self.may_claim()


def fill_deadline(lane: QueueLane) -> int:
    """Returns when the lane's partial batch must start, however few messages it has."""
    return lane.filling.claimed + lane.settings.batch_wait_ms if lane.filling else NEVER
