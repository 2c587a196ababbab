"""Keeps a worker's crash from using up the last delivery of a message that has not started.

A queue delivers each message only a limited number of times. Suppose that a message is on its *last
delivery*, and waits in the worker while another message's handler crashes the process. The waiting
message then fails for good, without having run. The worker takes three precautions:

1. A receive request accepts only as many last deliveries as can start immediately.
2. If a handler could crash the receiving process, the worker receives nothing more from the queue
   until the last delivery has started. A newer message could otherwise start first. This applies
   only to handlers that take single messages.
3. A task has its own limit on attempts, which the database does not know. So a worker prefetches
   only first attempts, and only of tasks that it knows to have a retry.

By default, a batch handler instead gets each last delivery in a call of its own; see
`Receive.last_alone`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from mqlite.receiver.state import Batch, QueueLane

_MIN_JOBS_IN_A_ROW: Final = 4
"""If jobs with one attempt come more often, trying to prefetch costs more than it saves."""


def choose_max_last_deliveries(lane: QueueLane, max_messages: int, idle_handlers: int) -> int:
    """Returns how many of a request's `max_messages` may be on their last delivery."""
    if lane.settings.batch:
        # The handler takes a list. All the messages go to one call, for which a handler is idle.
        return max_messages
    if lane.group.executor.runs_in_dispatcher_process:
        # At most one: the first handler could crash this process before the second starts.
        return min(idle_handlers, 1)
    return idle_handlers  # the handlers run in child processes


def choose_batch_to_start_first(lane: QueueLane, received: Sequence[Batch]) -> Batch | None:
    """Returns the batch that must start before the lane receives again, or None."""
    if lane.settings.batch or not lane.group.executor.runs_in_dispatcher_process:
        return None
    # The queue's limit on deliveries is unknown here. So any redelivery may be the last.
    if lane.last_response_had_redelivery:
        return received[-1]  # batches start in order, so the final one covers them all
    # A first delivery is the last only if the limit is 1. Every message is then a last delivery,
    # and the request accepted at most one of those. So several messages rule that limit out.
    return received[0] if len(received) == 1 else None


def note_received_tasks(lane: QueueLane, received: Sequence[Batch], idle_handlers: int) -> None:
    """Learns which tasks to prefetch, and pauses prefetching while the queue offers others."""
    tasks = {batch.claims[0].message.subject for batch in received}
    lane.prefetch_tasks.update(filter(lane.may_retry_by_task.get, tasks))
    if not tasks <= lane.prefetch_tasks:
        lane.jobs_until_prefetch = _MIN_JOBS_IN_A_ROW
    elif received or idle_handlers:
        lane.jobs_until_prefetch = max(lane.jobs_until_prefetch - len(received), 0)
    else:
        lane.jobs_until_prefetch = 1  # The next job may need an idle handler.
