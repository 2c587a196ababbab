"""Decides what follows a failed delivery: a retry, now or after a backoff, or dead-lettering."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from mqlite.durations import MAX_MS
from mqlite.engine.catalog import Queue
from mqlite.engine.effects import SCHEDULED_MESSAGE_DUE, MessagesReady, WorkDue
from mqlite.engine.state import (
    failure_history,
    fifo,
    first_due,
    message_transitions,
    removal,
    superseded,
)
from mqlite.engine.state.jobs import job_phases
from mqlite.engine.state.message_refs import (
    MESSAGE_REF_COLUMNS,
    MessageRef,
)
from mqlite.engine.steps import ExecuteMany, OperationSteps, Row
from mqlite.errors import InvalidArgument
from mqlite.types.activity import AttemptReport
from mqlite.types.queues import QueueConfig

FAILED_MESSAGE_COLUMNS: Final = f"{MESSAGE_REF_COLUMNS}, delivery_count, message_id"
"""The columns of a message that `retry_or_dead_letter` needs."""


_MAX_DELAY_MS: Final = 2**62

_FNV_OFFSET: Final = 0xCBF29CE484222325
_FNV_PRIME: Final = 0x100000001B3
_MASK_64_BITS: Final = 0xFFFFFFFFFFFFFFFF


def retry_or_dead_letter(
    queue: Queue,
    rows: Sequence[Row],
    now: int,
    *,
    delay_ms: int | None = None,
    immediate_visible_at: int | None = None,
    snooze: bool = False,
    error: str = "",
    report: AttemptReport | None = None,
) -> OperationSteps[list[int | None]]:
    """Requeues or dead-letters leased messages, given as rows of `FAILED_MESSAGE_COLUMNS`. Returns
    when each becomes visible again, or None for a dead letter.

    - `delay_ms`: the delay before the retry. If None, the queue's retry policy decides.
    - `immediate_visible_at`: the new `visible_at` of a message that is retried without delay. None
      keeps the old value.
    - `snooze`: the handler only postpones the message, so no failure is counted. A queue that
      limits deliveries, not failures, still dead-letters the message after its last delivery.
    - `error` and `report` are recorded in the failure history.
    """
    added_failures = 0 if snooze else 1

    # First decide the fate of each message.
    refs_and_delivery_counts: list[tuple[MessageRef, int]] = []
    to_dead_letter: list[MessageRef] = []
    requeued: list[MessageRef] = []
    requeue_parameters: list[Row] = []
    due_times: list[int | None] = []  # the return value
    is_due_now_by_job_seq: dict[int, bool] = {}  # only for the requeued messages that are jobs
    receivable_count = 0  # how many of the requeued messages a receiver can take right away
    for row in rows:
        *ref_columns, delivery_count, message_id = row
        ref = MessageRef(*ref_columns)
        refs_and_delivery_counts.append((ref, delivery_count))
        if was_last_delivery(queue, delivery_count, ref.failure_count, added_failures):
            to_dead_letter.append(ref)
            due_times.append(None)
            continue
        message_delay_ms = delay_ms
        if message_delay_ms is None:
            jitter_seed = message_id or str(ref.seq)
            message_delay_ms = _retry_delay_ms(queue.config, jitter_seed, ref.failure_count + 1)
        due_at = now + max(message_delay_ms, 0)
        if due_at > MAX_MS:
            raise InvalidArgument("delay_ms ends beyond the largest time that can be stored")
        is_due_now = due_at == now
        state = "active" if is_due_now else "scheduled"
        new_visible_at = immediate_visible_at if is_due_now else due_at
        requeue_parameters.append(
            message_transitions.REQUEUE_MESSAGE.bind(
                state=state,
                visible_at=new_visible_at,
                sort_at=queue.sort_time_for(due_at),
                added_failures=added_failures,
                seq=ref.seq,
            )
        )
        due_times.append(due_at)
        requeued.append(ref)
        if is_due_now and ref.is_head:
            receivable_count += 1
        if ref.job_id:
            is_due_now_by_job_seq[ref.seq] = is_due_now

    # Then write the decisions.
    if not snooze:
        yield from failure_history.record_failures(refs_and_delivery_counts, now, error, report)
    if requeue_parameters:
        # A message that has failed before has its time saved already.
        yield from first_due.save([r.seq for r in requeued if not (r.job_id or r.failure_count)])
        yield ExecuteMany(message_transitions.REQUEUE_MESSAGE, requeue_parameters)
        yield from fifo.wake_after_leases(queue.id, requeued)
    if is_due_now_by_job_seq:
        yield from job_phases.reset_for_retry(is_due_now_by_job_seq, error)
        # A job gets no further attempt if a later job with its debounce key has replaced it.
        yield from superseded.cancel_if_superseded([*is_due_now_by_job_seq])
    # Dead-letter only after requeuing. Dead-lettering a message unblocks the next message of its
    # FIFO group. If that next message has failed too, it must already be back in the queue.
    if to_dead_letter:
        if snooze and not error and all(ref.job_id for ref in to_dead_letter):
            error = (
                f"{removal.REASON_MAX_DELIVERIES}: queue {queue.name!r} counts snoozes toward its"
                " max_delivery_count; set its max_counts to 'failures'"
            )
        yield from removal.dead_letter(
            queue,
            to_dead_letter,
            removal.REASON_MAX_DELIVERIES,
            description=error or None,
            added_failures=added_failures,
        )

    # Finally set the maintenance timer for the delayed retries, and wake receivers for the others.
    if future_times := [due_at for due_at in due_times if due_at is not None and due_at > now]:
        yield WorkDue(SCHEDULED_MESSAGE_DUE, min(future_times))
    if receivable_count:
        yield MessagesReady(queue.id, receivable_count)
    return due_times


def was_last_delivery(
    queue: Queue, delivery_count: int, failure_count: int, added_failures: int
) -> bool:
    """Whether the delivery that is ending was the message's last allowed one. A queue limits either
    deliveries or failures; `added_failures` is 1 if this delivery counts as a failure."""
    maximum = queue.config.max_delivery_count
    if queue.config.max_counts == "deliveries":
        return delivery_count >= maximum
    return bool(added_failures) and failure_count + added_failures >= maximum


def _retry_delay_ms(config: QueueConfig, jitter_seed: str, failure_count: int) -> int:
    """Returns the delay after this many failures, counted from 1, or 0 if the queue has no retry
    policy.

    The delay grows exponentially up to a cap. The jitter is not random: it is computed from a hash
    of `jitter_seed` and the failure count. This matches BlockQueue, a queue server that mqlite is
    compatible with.
    """
    if not config.retry_initial_delay_ms:
        return 0
    cap = config.retry_max_delay_ms or _MAX_DELAY_MS
    try:
        delay = config.retry_initial_delay_ms * config.retry_multiplier ** (failure_count - 1)
    except OverflowError:
        delay = float(cap)
    delay = min(delay, cap)
    if config.retry_jitter:
        fraction = (_fnv1a(f"{jitter_seed}:{failure_count}") % 1_000_001) / 1_000_000  # 0 to 1
        delay *= 1 + (2 * fraction - 1) * config.retry_jitter
    return int(min(max(delay, 0), cap))


def _fnv1a(text: str) -> int:
    value = _FNV_OFFSET
    for byte in text.encode():
        value = ((value ^ byte) * _FNV_PRIME) & _MASK_64_BITS
    return value
