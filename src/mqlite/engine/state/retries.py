"""Decides what follows a failed delivery: a retry, now or after a backoff, or dead-lettering."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from mqlite.durations import MAX_MS
from mqlite.engine.catalog import Queue
from mqlite.engine.state import failure_history, fifo, job_state, removal, superseded
from mqlite.engine.state.fifo import REF, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import ACTIVATION_DUE, Due, Many, Ready, Row, Steps
from mqlite.errors import InvalidArgument
from mqlite.types.activity import AttemptReport
from mqlite.types.queues import QueueConfig

COLUMNS: Final = f"{REF}, delivery_count, message_id, head"

RETRY: Final = Sql.write("""
    UPDATE mqlite_messages
       SET state = ?, visible_at = coalesce(?, visible_at), sort_at = ?,
           failure_count = failure_count + ?, lock_token = NULL, locked_until = 0
     WHERE seq = ?
""")

_MAX_DELAY_MS: Final = 2**62

_FNV_OFFSET: Final = 0xCBF29CE484222325
_FNV_PRIME: Final = 0x100000001B3
_MASK: Final = 0xFFFFFFFFFFFFFFFF


def fail(
    queue: Queue,
    rows: Sequence[Row],
    now: int,
    *,
    delay_ms: int | None = None,
    visible_at: int | None = None,
    snooze: bool = False,
    error: str = "",
    report: AttemptReport | None = None,
) -> Steps[list[int | None]]:
    """Requeues or dead-letters locked messages, given as rows of `COLUMNS`. Returns when each
    becomes visible again, or None for a dead letter.

    - `delay_ms`: the delay before the retry. If None, the queue's retry policy decides.
    - `visible_at`: the new value of that column for an immediate retry. None keeps the old value.
    - `snooze`: no failure is counted, but the message is still dead-lettered if its queue counts
      deliveries and this was the last.
    - `error` and `report` are recorded in the failure history.
    """
    added = 0 if snooze else 1
    failed: list[tuple[MessageRef, int]] = []
    dead: list[MessageRef] = []
    retried: list[Row] = []
    due: list[int | None] = []
    jobs_due_now: dict[int, bool] = {}
    ready = 0
    for row in rows:
        ref = fifo.ref(row)
        deliveries, message_id, head = row[fifo.REF_WIDTH :]
        failed.append((ref, deliveries))
        if was_last(queue, deliveries, ref.failure_count, added):
            dead.append(ref)
            due.append(None)
            continue
        delay = delay_ms
        if delay is None:
            seed = message_id or str(ref.seq)
            delay = _retry_delay_ms(queue.config, seed, ref.failure_count + 1)
        at = now + max(delay, 0)
        if at > MAX_MS:
            raise InvalidArgument("delay_ms ends beyond the largest time that can be stored")
        state, visible = ("scheduled", at) if at > now else ("active", visible_at)
        retried.append((state, visible, queue.sort_at(at), added, ref.seq))
        due.append(at)
        ready += at == now and head
        if ref.job_id:
            jobs_due_now[ref.seq] = at == now
    if added:
        yield from failure_history.record(failed, now, error, report)
    if retried:
        yield Many(RETRY, retried)
    if jobs_due_now:
        yield from job_state.retry(jobs_due_now, error)
        yield from superseded.cancel_replaced([*jobs_due_now])
    # This comes after the retries, because it may promote a retried message to the head of its FIFO
    # group, and must see it as active.
    if dead:
        why = error or None
        yield from removal.dead_letter(
            queue.id, dead, removal.MAX_DELIVERIES, description=why, failures=added
        )
    if later := [at for at in due if at is not None and at > now]:
        yield Due(ACTIVATION_DUE, min(later))
    if ready:
        yield Ready(queue.id, ready)
    return due


def was_last(queue: Queue, deliveries: int, failures: int, added: int) -> bool:
    """Whether the message has reached its queue's limit of deliveries, or of failures after `added`
    more."""
    maximum = queue.config.max_delivery_count
    if queue.config.max_counts == "deliveries":
        return deliveries >= maximum
    return bool(added) and failures + added >= maximum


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
        base = config.retry_initial_delay_ms * config.retry_multiplier ** (failures - 1)
    except OverflowError:
        base = float(cap)
    base = min(base, cap)
    if config.retry_jitter:
        unit = (_fnv1a(f"{seed}:{failures}") % 1_000_001) / 1_000_000
        base *= 1 + (2 * unit - 1) * config.retry_jitter
    return int(min(max(base, 0), cap))


def _fnv1a(text: str) -> int:
    value = _FNV_OFFSET
    for byte in text.encode():
        value = ((value ^ byte) * _FNV_PRIME) & _MASK
    return value
