"""Computes how many more messages a worker may receive from a queue.

The messages for one call of a handler form a `Batch`. Each batch occupies one *slot*, and the
worker receives messages only for free slots.

A `QueueLane` counts the slots of one queue in one process, and may run `lane.concurrency` handlers
at once. All the lanes of that process (`lane.group`) together may run `group.max_running` handlers.

A lane normally has one slot for each handler that it may run. Fast handlers would then spend most
of their time waiting for the next receive. So their lane gets extra slots to *prefetch*: to receive
messages before a handler is free. For example, suppose that a lane with 4 handlers finished 20
calls in the last 50 ms. The lane then has 20 slots: 4 for running batches and 16 for prefetching.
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
"""A message is *unsettled* if its handler has ended, but the outcome is not stored yet. A lane
stops receiving when it has about this many unsettled messages."""
PREFETCH_WINDOW_MS: Final = 50
"""A lane that prefetches gets one slot for each handler call that ended in the last
`PREFETCH_WINDOW_MS`. So the lane holds only as many batches as it can finish in about that time.
The `prefetch` setting caps the extra slots, through the `maxlen` of `lane.recent_end_times`."""


def count_idle_handlers(lane: QueueLane) -> int:
    """Returns how many more handlers the lane could start immediately."""
    idle_in_lane = lane.concurrency - lane.slots_in_use
    idle_in_process = lane.group.max_running - lane.group.slots_in_use
    return max(min(idle_in_lane, idle_in_process), 0)


def refresh_capacity(lane: QueueLane, clock: Clock) -> int:
    """Returns the lane's capacity, which is its total number of slots.

    Also updates `lane.refill_threshold`. The lane receives more messages only when the number of
    slots in use has dropped to that threshold.
    """
    capacity = lane.concurrency
    must_not_prefetch = (
        # A *redelivery* is a message that was received before, but not completed. Such a message
        # may have crashed the process last time. If it does so again, the prefetched messages lose
        # a delivery too, and a queue delivers each message only a limited number of times.
        lane.last_response_had_redelivery
        # Prefetched messages would delay messages that arrive later in a queue of higher priority.
        or lane.group.has_queue_priorities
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
    # Receive nothing while a message that may be on its last allowed delivery waits to start. If a
    # newer message started first and crashed the process, the queue would give up on the waiting
    # message, although that delivery never reached a handler.
    batch_to_start_first = lane.batch_to_start_first
    if batch_to_start_first and batch_to_start_first.began_at is None:
        return 0
    # Limit the total of running, waiting and unsettled work, because a crash makes the queue
    # deliver all of it again. After a redelivery, a crash is more likely, so the total is smaller.
    max_held = lane.concurrency + (0 if lane.last_response_had_redelivery else MAX_UNSETTLED)
    usable_slots = min(capacity, max_held - lane.unsettled_count)
    free_slots = max(usable_slots - lane.slots_in_use, 0)
    may_prefetch = capacity > lane.concurrency
    return free_slots if may_prefetch else min(free_slots, idle_handlers)


def has_prefetched(lane: QueueLane) -> bool:
    """Returns whether the lane has batches that wait for a handler."""
    group = lane.group
    # Batches wait if the lane or the process uses more slots than it has handlers. But a slot also
    # counts as in use while it is only reserved for a receive request. So count the batches too.
    has_more_batches_than_handlers = len(group.batches) > min(lane.concurrency, group.max_running)
    return has_more_batches_than_handlers and (
        lane.slots_in_use > lane.concurrency or group.slots_in_use > group.max_running
    )


def select_prefetched(batches: Sequence[Batch]) -> list[Batch]:
    """Returns the batches for which no handler is free, newest first. `batches` must contain all
    running and waiting batches, oldest first."""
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
    """Returns when the lane must start its partial batch, or `NEVER` if it has none.

    A partial batch is not full yet. It waits up to `batch_wait_ms` for more messages.
    """
    batch = lane.partial_batch
    return batch.claimed_at + lane.settings.batch_wait_ms if batch else NEVER
