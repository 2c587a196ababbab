"""Computes how many more messages a worker may receive from a queue.

The worker's dispatcher has a lane (`QueueLane`) for each queue in each process, which holds the
counters for that queue. A lane's `group` holds the totals of the process, and `max_running`, the
most handlers that the process may run at once.

Capacity is counted in slots. A slot is room for one batch, which is the messages for one handler
call. A lane normally has one slot for each concurrent handler. If its handlers are fast, it gets
extra slots so that it can prefetch: receive messages before a handler is free. For example, a lane
with 4 handlers that finished 20 calls in the last 50 ms has 20 slots, of which 16 are for
prefetching.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from mqlite.clock import Clock
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.state import Batch, QueueLane
from mqlite.types.limits import MAX_RECEIVE_BATCH

MAX_UNSETTLED: Final = 2 * MAX_RECEIVE_BATCH
"""A lane stops receiving when about this many finished messages wait for their outcomes to be
stored (settled)."""
PREFETCH_WINDOW_MS: Final = 50
"""A lane that prefetches gets one slot for each handler call that ended within this period. It thus
holds only as much work as its handlers are likely to finish in the next such period."""


def count_idle_handlers(lane: QueueLane) -> int:
    """Returns how many more handlers the lane could start immediately."""
    idle_in_lane = lane.concurrency - lane.slots_in_use
    idle_in_process = lane.group.max_running - lane.group.slots_in_use
    return max(min(idle_in_lane, idle_in_process), 0)


def refresh_capacity(lane: QueueLane, clock: Clock) -> int:
    """Returns the lane's total number of slots, and updates its `refill_threshold` to match. The
    lane receives only while the number of slots in use is at most that threshold."""
    capacity = lane.concurrency
    must_not_prefetch = (
        lane.last_response_had_redelivery  # a redelivered message may crash the process
        or lane.group.has_queue_priorities  # prefetched messages would overtake preferred queues
        or lane.queue_seems_empty
    )
    if not must_not_prefetch:
        window_start = clock.elapsed() - PREFETCH_WINDOW_MS
        while lane.recent_end_times and lane.recent_end_times[0] <= window_start:
            lane.recent_end_times.popleft()
        capacity = max(capacity, len(lane.recent_end_times))
    # Receive again once half of the slots are free, or as soon as a handler would be idle.
    lane.refill_threshold = max(capacity // 2, lane.concurrency - 1)
    return capacity


def count_reservable_slots(lane: QueueLane, capacity: int, idle_handlers: int) -> int:
    """Returns how many of the lane's `capacity` slots the next receive request may fill."""
    if lane.slots_in_use > lane.refill_threshold:
        return 0
    # A queue delivers a message only a limited number of times, and then dead-letters it. So a
    # batch that may be on its last delivery must start before more messages arrive. Otherwise a
    # newer message could crash the process, and the batch would never run.
    batch_to_start_first = lane.batch_blocking_receive
    if batch_to_start_first and batch_to_start_first.began_at is None:
        return 0
    # A redelivered message might have crashed the process last time. Another crash would use up a
    # delivery of every message whose outcome is not stored yet. So after a redelivery, hold as few
    # messages as possible.
    max_held = lane.concurrency + (0 if lane.last_response_had_redelivery else MAX_UNSETTLED)
    usable_slots = min(capacity, max_held - lane.unsettled_count)
    free_slots = max(usable_slots - lane.slots_in_use, 0)
    may_prefetch = capacity > lane.concurrency
    return free_slots if may_prefetch else min(free_slots, idle_handlers)


def has_prefetched(lane: QueueLane) -> bool:
    """Returns whether the lane has batches that wait for a handler."""
    group = lane.group
    # `slots_in_use` alone cannot tell, because it includes the empty slots that a long poll has
    # reserved. So count the actual batches too.
    has_more_batches_than_handlers = len(group.batches) > min(lane.concurrency, group.max_running)
    return has_more_batches_than_handlers and (
        lane.slots_in_use > lane.concurrency or group.slots_in_use > group.max_running
    )


def select_prefetched(batches: Sequence[Batch]) -> list[Batch]:
    """Given all active batches, returns those for which no handler is free, newest first."""
    prefetched = []
    count_by_lane = Counter(batch.lane for batch in batches)
    count_by_group = Counter(batch.lane.group for batch in batches)
    for batch in reversed(batches):
        lane = batch.lane
        exceeds_limit = (
            count_by_lane[lane] > lane.concurrency
            or count_by_group[lane.group] > lane.group.max_running
        )
        if batch.began_at is None and exceeds_limit:
            prefetched.append(batch)
            count_by_lane[lane] -= 1
            count_by_group[lane.group] -= 1
    return prefetched


def partial_batch_deadline(lane: QueueLane) -> int:
    """Returns the time at which the lane's incomplete batch must start without waiting for more
    messages, or `NEVER` if there is no such batch."""
    batch = lane.partial_batch
    return batch.claimed_at + lane.settings.batch_wait_ms if batch else NEVER
