"""The list of maintenance passes, in the order in which they run.

A `MaintenancePass` has a name, an interval, and a function that returns its *plan*: a generator of operations,
each of which is one transaction. Each operation handles a bounded chunk of rows, so that a backlog
never blocks other writers for long.

Some passes also name a kind of timed work, such as `LEASE_EXPIRY_DUE`. Such a pass runs as soon as work of
that kind is due, and its interval is only a fallback.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from mqlite.engine.activity import task_history, workers
from mqlite.engine.maintenance import janitor, retention
from mqlite.engine.maintenance.retention import DeadLetterLimits
from mqlite.engine.schedules import runs
from mqlite.engine.state import (
    chunks,
    delayed,
    finished,
    follow_up_runner,
    job_limits,
    job_retention,
    lease_expiry,
    stored_values,
    ttl_expiry,
)
from mqlite.engine.steps import (
    LEASE_EXPIRY_DUE,
    LIMIT_SLOT_DUE,
    SCHEDULE_RUN_DUE,
    SCHEDULED_MESSAGE_DUE,
    TTL_EXPIRY_DUE,
    MaintenancePass,
    Operation,
    TransactionPlan,
)

SECOND_MS: Final = 1000


def build_passes(bounds: DeadLetterLimits, retain_runs_ms: int) -> Sequence[MaintenancePass]:
    """Returns all passes. `bounds` are the default limits on dead letters, and `retain_runs_ms` is
    how long the finished runs of schedules are kept."""
    return (
        MaintenancePass(
            "locks",
            SECOND_MS,
            lambda: _run_until_done(lease_expiry.expire, lease_expiry.CHUNK_ROWS),
            LEASE_EXPIRY_DUE,
        ),
        MaintenancePass(
            "scheduled",
            SECOND_MS,
            lambda: _run_until_done(delayed.activate, delayed.CHUNK_ROWS),
            SCHEDULED_MESSAGE_DUE,
        ),
        MaintenancePass(
            "ttl",
            10 * SECOND_MS,
            lambda: _run_until_done(ttl_expiry.expire, ttl_expiry.CHUNK_ROWS),
            TTL_EXPIRY_DUE,
        ),
        MaintenancePass("schedules", 10 * SECOND_MS, _run_schedules, SCHEDULE_RUN_DUE),
        MaintenancePass("limits", 10 * SECOND_MS, _run_follow_ups_and_free_slots, LIMIT_SLOT_DUE),
        MaintenancePass("dedup", 60 * SECOND_MS, _forget_dedup_and_lock_rows),
        MaintenancePass("receipts", 10 * SECOND_MS, _forget_receipts_and_attempts),
        MaintenancePass(
            "retention", 60 * SECOND_MS, lambda: retention.delete_excess_dead_letters(bounds)
        ),
        MaintenancePass("finished", 60 * SECOND_MS, _forget_finished),
        MaintenancePass("runs", 60 * SECOND_MS, lambda: runs.maintain_runs(retain_runs_ms)),
        MaintenancePass("deleted", 60 * SECOND_MS, _clear_deleted_queues),
        MaintenancePass("payloads", 3600 * SECOND_MS, _drop_orphans),
    )


def reclaim_leases(holder: str = "") -> TransactionPlan[None]:
    """Reclaims the leases of a process that has ended, or of all processes if `holder` is empty."""
    return _run_until_done(
        lambda limit: lease_expiry.recover(holder, limit), lease_expiry.CHUNK_ROWS
    )


def _run_schedules() -> TransactionPlan[Any]:
    """Calls `runs.run_due_schedules`. The modules `runs` and `janitor` are imported lazily, and naming one of
    their functions in `build_passes` would load them. This wrapper and `_drop_orphans` avoid that."""
    return runs.run_due_schedules()


def _drop_orphans() -> TransactionPlan[Any]:
    return janitor.delete_orphans()


def _run_follow_ups_and_free_slots() -> TransactionPlan[None]:
    yield from _run_until_done(
        follow_up_runner.run_due, follow_up_runner.MAX_FOLLOW_UPS_PER_TRANSACTION
    )
    yield from _run_until_done(job_limits.free_slots, job_limits.CHUNK_ROWS)


def _forget_dedup_and_lock_rows() -> TransactionPlan[None]:
    yield from _run_until_done(janitor.forget_duplicates, janitor.CHUNK_ROWS)
    yield from _run_until_done(janitor.forget_locks, janitor.CHUNK_ROWS)


def _forget_receipts_and_attempts() -> TransactionPlan[None]:
    yield from janitor.delete_expired_receipts()
    yield from _run_until_done(janitor.forget_attempts, janitor.CHUNK_ROWS)


def _forget_finished() -> TransactionPlan[None]:
    yield from _run_until_done(finished.forget, finished.CHUNK_ROWS)
    yield from _run_until_done(job_retention.forget_jobs, job_retention.JOBS_PER_TRANSACTION)
    yield from _run_until_done(task_history.forget_history, task_history.MAX_PERIODS_PER_DELETE)
    yield workers.forget_workers()
    yield from _run_until_done(stored_values.delete_expired, stored_values.EXPIRED_KEYS_PER_CHUNK)


def _clear_deleted_queues() -> TransactionPlan[None]:
    removed, size = 1, janitor.CHUNK_ROWS
    while removed:
        removed, size = yield from chunks.run_chunk_shrinking_on_full_disk(
            janitor.clear_deleted_queue, size
        )


def _run_until_done(
    make_chunk: Callable[[int], Operation[int]], size: int
) -> TransactionPlan[None]:
    """Runs one chunk after another, until a chunk handles fewer rows than its limit."""
    handled = size
    while handled >= size:
        handled, size = yield from chunks.run_chunk_shrinking_on_full_disk(make_chunk, size)
