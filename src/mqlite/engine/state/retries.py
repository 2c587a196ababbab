"""Decides what follows a failed delivery: a retry, now or after a backoff, or dead-lettering.

Terms:
- `MessageRef` (columns `MESSAGE_REF_COLUMNS`): a message's sequence number, with its links to other rows.
- `line`, `head`: a message's FIFO group, and whether it is first there, as it must be to be
  claimed. A message without a group counts as a head; a strict queue is one group.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. After the commit, `MessagesReady` wakes receivers and `WorkDue` sets a maintenance timer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from mqlite.durations import MAX_MS
from mqlite.engine.catalog import Queue
from mqlite.engine.state import failure_history, fifo, job_state, removal, superseded
from mqlite.engine.state.fifo import MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    SCHEDULED_MESSAGE_DUE,
    ExecuteMany,
    MessagesReady,
    OperationSteps,
    Row,
    WorkDue,
)
from mqlite.errors import InvalidArgument
from mqlite.types.activity import AttemptReport
from mqlite.types.queues import QueueConfig

FAILED_MESSAGE_COLUMNS: Final = f"{MESSAGE_REF_COLUMNS}, delivery_count, message_id, head"
"""The columns of a message that `retry_or_dead_letter` needs."""

REQUEUE_MESSAGE: Final = Sql.write("""
    UPDATE mqlite_messages
       SET state = ?, visible_at = coalesce(?, visible_at), sort_at = ?,
           failure_count = failure_count + ?, lock_token = NULL, locked_until = 0
     WHERE seq = ?
""")
"""Requeues a message. Parameters: the state, `visible_at` (NULL keeps the old value), `sort_time_for`
(its position in the queue), the number of failures to add, and the sequence number."""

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
    visible_at: int | None = None,
    snooze: bool = False,
    error: str = "",
    report: AttemptReport | None = None,
) -> OperationSteps[list[int | None]]:
    """Requeues or dead-letters locked messages, given as rows of `FAILED_MESSAGE_COLUMNS`. Returns when each
    becomes visible again, or None for a dead letter.

    - `delay_ms`: the delay before the retry. If None, the queue's retry policy decides.
    - `visible_at`: the new value of that column for an immediate retry. None keeps the old value.
    - `snooze`: no failure is counted, but the message is still dead-lettered if its queue counts
      deliveries and this was the last.
    - `error` and `report` are recorded in the failure history.
    """
    added_failures = 0 if snooze else 1
    failed: list[tuple[MessageRef, int]] = []
    exhausted: list[MessageRef] = []
    retry_rows: list[Row] = []
    due_times: list[int | None] = []
    jobs_due_now: dict[int, bool] = {}
    claimable = 0
    for row in rows:
        ref = fifo.message_ref_from_row(row)
        deliveries, message_id, head = row[fifo.MESSAGE_REF_COLUMN_COUNT :]
        failed.append((ref, deliveries))
        if was_last_delivery(queue, deliveries, ref.failure_count, added_failures):
            exhausted.append(ref)
            due_times.append(None)
            continue
        delay = delay_ms
        if delay is None:
            seed = message_id or str(ref.seq)
            delay = _retry_delay_ms(queue.config, seed, ref.failure_count + 1)
        due_at = now + max(delay, 0)
        if due_at > MAX_MS:
            raise InvalidArgument("delay_ms ends beyond the largest time that can be stored")
        state, new_visible_at = ("scheduled", due_at) if due_at > now else ("active", visible_at)
        retry_rows.append(
            (state, new_visible_at, queue.sort_time_for(due_at), added_failures, ref.seq)
        )
        due_times.append(due_at)
        if due_at == now:
            claimable += head
        if ref.job_id:
            jobs_due_now[ref.seq] = due_at == now
    if added_failures:
        yield from failure_history.record_failures(failed, now, error, report)
    if retry_rows:
        yield ExecuteMany(REQUEUE_MESSAGE, retry_rows)
    if jobs_due_now:
        yield from job_state.reset_for_retry(jobs_due_now, error)
        # A job gets no further attempt if a later job with its debounce key has replaced it.
        yield from superseded.cancel_if_superseded([*jobs_due_now])
    # This comes after the retries, because it may promote a retried message to the head of its FIFO
    # group, and must see it as active.
    if exhausted:
        description = error or None
        yield from removal.dead_letter(
            queue.id,
            exhausted,
            removal.REASON_MAX_DELIVERIES,
            description=description,
            added_failures=added_failures,
        )
    if future_times := [due_at for due_at in due_times if due_at is not None and due_at > now]:
        yield WorkDue(SCHEDULED_MESSAGE_DUE, min(future_times))
    if claimable:
        yield MessagesReady(queue.id, claimable)
    return due_times


def was_last_delivery(queue: Queue, deliveries: int, failures: int, added_failures: int) -> bool:
    """Whether the delivery that is ending was the message's last allowed one. A queue limits either
    deliveries or failures; `added_failures` is 1 if this delivery counts as a failure."""
    maximum = queue.config.max_delivery_count
    if queue.config.max_counts == "deliveries":
        return deliveries >= maximum
    return bool(added_failures) and failures + added_failures >= maximum


def _retry_delay_ms(config: QueueConfig, seed: str, failures: int) -> int:
    """Returns the delay after this many failures, counted from 1, or 0 if the queue has no retry
    policy.

    The delay grows exponentially up to a cap. As in BlockQueue, its jitter depends only on `seed`
    and the failure count.
    """
    if not config.retry_initial_delay_ms:
        return 0
    cap = config.retry_max_delay_ms or _MAX_DELAY_MS
    try:
        delay = config.retry_initial_delay_ms * config.retry_multiplier ** (failures - 1)
    except OverflowError:
        delay = float(cap)
    delay = min(delay, cap)
    if config.retry_jitter:
        fraction = (_fnv1a(f"{seed}:{failures}") % 1_000_001) / 1_000_000
        delay *= 1 + (2 * fraction - 1) * config.retry_jitter
    return int(min(max(delay, 0), cap))


def _fnv1a(text: str) -> int:
    """Returns the 64-bit FNV-1a hash of the text."""
    value = _FNV_OFFSET
    for byte in text.encode():
        value = ((value ^ byte) * _FNV_PRIME) & _MASK_64_BITS
    return value
