"""Tracks the messages that a dispatcher holds, and decides from which queue to claim how many more.

Terms:
- To claim is to receive and lease messages; a `Claim` object is one leased message.
- A batch is the messages of one handler call.
- A lane is the state of one queue in one process, and a group has all lanes of a process.
- A slot is a lane's capacity for one batch. `taken` counts the slots in use.
- To prefetch is to claim messages for which no handler is free yet.
- A queue is ready if it might have messages. It has a backlog if it has more than the idle
  handlers can take.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from mqlite.clock import Clock
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.state import Batch, Claim, LaneGroup, QueueLane
from mqlite.runtime.locks import new_lock
from mqlite.types.limits import MAX_BATCH

MAX_UNSETTLED: Final = 2 * MAX_BATCH
"""The limit on a lane's finished but unsettled messages, at which it stops claiming."""
PREFETCH_WINDOW_MS: Final = 50
"""While a lane prefetches, it has one slot for each handler call that ended within this period."""
_BY_RANK: Final = attrgetter("rank")
_BY_SLOTS_TAKEN: Final = attrgetter("taken")


class SlotReservation(NamedTuple):
    """The slots reserved for one receive request. `idle` says how many of them have a handler that
    could start immediately.

    A request that adds to a partial batch has `slots=0`, because that batch already has a slot.
    """

    lane: QueueLane
    slots: int
    idle: int


class InFlight:
    """Allocates slots. A batch occupies one from its receive request until its handler ends; its
    messages then wait to be settled.

    A lane has one slot for each concurrent handler. While its handlers are fast and the queue has a
    backlog, it gets extra slots for prefetching, which are refilled when half of them are free.

    A redelivered message might have crashed the process last time. If it does so again, every other
    held message loses a delivery too. So after a redelivery, a lane holds no more messages than it
    has handlers, including finished messages that are not settled yet.

    A lane's `rank` decides which queue is served next, lowest first. With `strict_order` it is the
    queue's fixed position. Otherwise it grows with each batch, more slowly for a higher `weight`.
    """

    may_claim: Callable[[], object]
    """A callback, set by the dispatcher, that is called when `reserve` might succeed again."""

    def __init__(
        self,
        groups: Sequence[LaneGroup],
        clock: Clock,
        on_change_while_stopped: Callable[[], object],
    ) -> None:
        """After `stop`, `on_change_while_stopped` is called whenever the held messages change."""
        self.groups = groups
        self.strict_order = groups[0].strict_order
        self.stopped = False
        self._rotation = [*groups]
        """The groups, least recently chosen first, so that equally busy processes take turns."""
        self._clock = clock
        self._on_change_while_stopped = on_change_while_stopped
        self._lock = new_lock()
        self._ready_queues = dict.fromkeys(groups[0].lanes)
        self._filling_lanes: dict[QueueLane, None] = {}
        """The lanes with a partial batch that waits for more messages."""
        self._unsettled: dict[Claim, None] = {}
        """The claims whose handlers have ended, but which are not settled yet. Like the two dicts
        above, this is used as an ordered set."""

    def reserve(self) -> SlotReservation | None:
        """Reserves slots for the next receive request, or returns None if no lane can send one.
        Partial batches are served first; after that, the least busy process is preferred."""
        with self._lock:
            if self.stopped:
                return None
            for lane in self._filling_lanes:
                if lane.queue in self._ready_queues or fill_deadline(lane) <= self._clock.elapsed():
                    self._ready_queues.pop(lane.queue, None)
                    return SlotReservation(lane, slots=0, idle=1)
            for group in sorted(self._rotation, key=_BY_SLOTS_TAKEN):
                if not group.paused and (reservation := self._reserve_in_group(group)):
                    self._rotation.remove(group)
                    self._rotation.append(group)
                    return reservation
        return None

    @property
    def has_ready(self) -> bool:
        return bool(self._ready_queues)

    def fill_deadline(self) -> int:
        """Returns the earliest time at which a partial batch must start."""
        return min(map(fill_deadline, self._filling_lanes), default=NEVER)

    def _reserve_in_group(self, group: LaneGroup) -> SlotReservation | None:
        """Reserves slots in the group's lowest-ranked lane that is ready and has free slots."""
        for lane in sorted([group.lanes[queue] for queue in self._ready_queues], key=_BY_RANK):
            if slots := min(self._free_slots(lane), 1 if lane.settings.batch else MAX_BATCH):
                idle = min(self._idle_handlers(lane), slots)
                # Clear the ready mark now, so that a mark set during the request is not lost.
                del self._ready_queues[lane.queue]
                group.rank = lane.rank
                self._add_taken_slots(lane, slots)
                return SlotReservation(lane, slots, idle)
            if lane.taken < lane.concurrency and group.taken >= group.max_running:
                # Only the process's `max_running` limit holds this lane back. Skip the lanes after
                # it, which could otherwise keep the process at that limit by prefetching.
                break
        return None

    def _idle_handlers(self, lane: QueueLane) -> int:
        """Returns how many more handlers the lane could start immediately."""
        return max(min(lane.concurrency - lane.taken, lane.group.max_running - lane.group.taken), 0)

    def _free_slots(self, lane: QueueLane) -> int:
        """Returns how many slots the lane can reserve now, including those for prefetching."""
        total_slots, idle = lane.concurrency, self._idle_handlers(lane)
        # Prefetch only if the last request returned no redelivery, no queue has priority over
        # another (`ordered`), and there is a backlog. `recent_ends` has the times at which the
        # latest handler calls ended.
        if not (lane.redelivered or lane.group.ordered) and not lane.no_backlog:
            window_start = self._clock.elapsed() - PREFETCH_WINDOW_MS
            while lane.recent_ends and lane.recent_ends[0] <= window_start:
                lane.recent_ends.popleft()
            total_slots = max(total_slots, len(lane.recent_ends))
        # The lane receives again when `taken` has fallen to `refill_at`: once half of the slots are
        # free, or as soon as a handler would be idle.
        lane.refill_at = max(total_slots // 2, lane.concurrency - 1)
        must_start = lane.must_start  # no claims until this batch has started; see `admit`
        if lane.taken > lane.refill_at or (must_start and must_start.began is None):
            return 0
        # Finished messages that are not settled yet also count toward the limit.
        max_held = lane.concurrency + (0 if lane.redelivered else MAX_UNSETTLED)
        free = max(min(total_slots, max_held - lane.unsettled) - lane.taken, 0)
        # Without prefetch slots, claim only for handlers that can start immediately.
        return free if total_slots > lane.concurrency else min(free, idle)

    def _add_taken_slots(self, lane: QueueLane, slots: int) -> None:
        lane.taken += slots
        lane.group.taken += slots

    def admit(
        self, reservation: SlotReservation, batches: Sequence[Batch], *, singly: bool
    ) -> None:
        """Assigns the reserved slots to these batches, and frees the remaining slots.

        Set `singly` if a crashing handler would kill the dispatcher too. A message that might be on
        its last allowed (final) delivery must then start before the lane claims again. Otherwise
        another handler could crash the process first, and make it a dead letter that never ran.
        """
        lane, slots, idle = reservation
        with self._lock:
            lane.group.batches.update(dict.fromkeys(batches))
            self._add_taken_slots(lane, len(batches) - slots)
            # Assume a backlog only if the request had prefetch slots, and filled all its slots.
            lane.no_backlog = len(batches) < slots or slots <= idle
            delivery_counts = [c.message.delivery_count for b in batches for c in b.claims]
            lane.redelivered = max(delivery_counts, default=0) > 1
            # With `singly`, a response has at most one final delivery. Assume one if a message was
            # redelivered, or came alone, as it does if the queue allows only one delivery.
            # Handlers start in order, so waiting for the last batch covers them all.
            may_be_final_delivery = singly and (len(batches) == 1 or lane.redelivered)
            lane.must_start = batches[-1] if may_be_final_delivery else None
            if not self.strict_order:
                lane.rank += len(batches) / lane.settings.weight
            if self.stopped:
                self._on_change_while_stopped()

    def began(self, batch: Batch) -> None:
        """Lets claims resume if they were waiting for this batch to start."""
        if batch.lane.must_start is batch and batch.lane.taken <= batch.lane.refill_at:
            self.may_claim()

    def fill(self, lane: QueueLane, batch: Batch | None) -> None:
        """Sets the partial batch that waits for more messages, or clears it with None."""
        with self._lock:
            lane.filling = batch
            if batch is None:
                self._filling_lanes.pop(lane, None)
            else:
                self._filling_lanes[lane] = None

    def take_unfilled(self) -> list[Batch]:
        """Returns the partial batches, and stops filling them."""
        batches = [lane.filling for lane in self._filling_lanes if lane.filling]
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
        """Marks the queues as ready. Returns whether any was not ready before."""
        with self._lock:
            new = [queue for queue in queues if queue not in self._ready_queues]
            for queue in new:
                self._ready_queues[queue] = None
                for group in () if self.strict_order else self.groups:
                    lane = group.lanes[queue]
                    # A rank does not grow while its queue is empty. Raise it to that of the lane
                    # chosen last (`group.rank`), or the queue would be preferred for a long time.
                    lane.rank = max(lane.rank, group.rank)
            if self._ready_queues:
                self.may_claim()
        return bool(new)

    def ended(self, batches: Iterable[Batch]) -> list[Batch]:
        """Frees the batches' slots, and marks their messages as waiting to be settled. Returns the
        batches that had not ended before."""
        ended, can_claim_again, now = [], False, self._clock.elapsed()
        with self._lock:
            for batch in batches:
                lane = batch.lane
                group = lane.group
                if group.batches.pop(batch, True):  # values are None, so True means not found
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
                    # If the queue has been marked as ready again, allow prefetching again.
                    lane.no_backlog &= lane.queue not in self._ready_queues
                # The lane needs a refill, or the process has just dropped below `max_running`.
                if lane.taken <= lane.refill_at or group.taken == group.max_running - 1:
                    can_claim_again = True
            if can_claim_again or self.stopped:
                self._notify_change()
        return ended

    def settled(self, claims: Iterable[Claim]) -> None:
        """Forgets claims that need no further work."""
        with self._lock:
            for claim in claims:
                if claim in self._unsettled:
                    del self._unsettled[claim]
                    claim.lane.unsettled -= 1
                claim.clear_references()
            self._notify_change()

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
        batches, surplus = self.batches(), []
        per_lane = Counter(batch.lane for batch in batches)
        per_group = Counter(batch.lane.group for batch in batches)
        for batch in reversed(batches):
            lane = batch.lane
            exceeds_limit = (
                per_lane[lane] > lane.concurrency or per_group[lane.group] > lane.group.max_running
            )
            if batch.began is None and exceeds_limit:
                surplus.append(batch)
                per_lane[lane] -= 1
                per_group[lane.group] -= 1
        return surplus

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

    def _notify_change(self) -> None:
        if self.stopped:
            self._on_change_while_stopped()
        elif self._ready_queues:
            self.may_claim()


def fill_deadline(lane: QueueLane) -> int:
    """Returns when the lane's partial batch must start, however few messages it has."""
    return lane.filling.claimed + lane.settings.batch_wait_ms if lane.filling else NEVER
