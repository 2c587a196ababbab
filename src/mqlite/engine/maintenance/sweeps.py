"""The list of maintenance passes, in the order in which they run.

A `Pass` has a name, an interval, and a function that returns its *plan*: a generator of operations,
each of which is one transaction. Each operation handles a bounded chunk of rows, so that a backlog
never blocks other writers for long.

Some passes also name a kind of timed work, such as `LOCK_DUE`. Such a pass runs as soon as work of
that kind is due, and its interval is only a fallback.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from mqlite.engine.activity import task_history, workers
from mqlite.engine.maintenance import janitor, retention
from mqlite.engine.maintenance.retention import Bounds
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
    ACTIVATION_DUE,
    EXPIRY_DUE,
    LOCK_DUE,
    RUN_DUE,
    SLOT_DUE,
    Operation,
    Pass,
    Plan,
)

SECOND_MS: Final = 1000


def passes(bounds: Bounds, retain_runs_ms: int) -> Sequence[Pass]:
    """Returns all passes. `bounds` are the default limits on dead letters, and `retain_runs_ms` is
    how long the finished runs of schedules are kept."""
    return (
        Pass(
            "locks",
            SECOND_MS,
            lambda: _run_until_done(lease_expiry.expire, lease_expiry.CHUNK),
            LOCK_DUE,
        ),
        Pass(
            "scheduled",
            SECOND_MS,
            lambda: _run_until_done(delayed.activate, delayed.CHUNK),
            ACTIVATION_DUE,
        ),
        Pass(
            "ttl",
            10 * SECOND_MS,
            lambda: _run_until_done(ttl_expiry.expire, ttl_expiry.CHUNK),
            EXPIRY_DUE,
        ),
        Pass("schedules", 10 * SECOND_MS, _run_schedules, RUN_DUE),
        Pass("limits", 10 * SECOND_MS, _run_follow_ups_and_free_slots, SLOT_DUE),
        Pass("dedup", 60 * SECOND_MS, _forget_dedup_and_lock_rows),
        Pass("receipts", 10 * SECOND_MS, _forget_receipts_and_attempts),
        Pass("retention", 60 * SECOND_MS, lambda: retention.retain(bounds)),
        Pass("finished", 60 * SECOND_MS, _forget_finished),
        Pass("runs", 60 * SECOND_MS, lambda: runs.tidy(retain_runs_ms)),
        Pass("deleted", 60 * SECOND_MS, _clear_deleted_queues),
        Pass("payloads", 3600 * SECOND_MS, _drop_orphans),
    )


def recover(holder: str = "") -> Plan[None]:
    """Reclaims the leases of a process that has ended, or of all processes if `holder` is empty."""
    return _run_until_done(lambda limit: lease_expiry.recover(holder, limit), lease_expiry.CHUNK)


def _run_schedules() -> Plan[Any]:
    """Calls `runs.run_due`. The modules `runs` and `janitor` are imported lazily, and naming one of
    their functions in `passes` would load them. This wrapper and `_drop_orphans` avoid that."""
    return runs.run_due()


def _drop_orphans() -> Plan[Any]:
    return janitor.drop_orphans()


def _run_follow_ups_and_free_slots() -> Plan[None]:
    yield from _run_until_done(follow_up_runner.run_due, follow_up_runner.CHUNK)
    yield from _run_until_done(job_limits.free_slots, job_limits.CHUNK)


def _forget_dedup_and_lock_rows() -> Plan[None]:
    yield from _run_until_done(janitor.forget_duplicates, janitor.CHUNK)
    yield from _run_until_done(janitor.forget_locks, janitor.CHUNK)


def _forget_receipts_and_attempts() -> Plan[None]:
    yield from janitor.forget_receipts()
    yield from _run_until_done(janitor.forget_attempts, janitor.CHUNK)


def _forget_finished() -> Plan[None]:
    yield from _run_until_done(finished.forget, finished.CHUNK)
    yield from _run_until_done(job_retention.forget_jobs, job_retention.CHUNK)
    yield from _run_until_done(task_history.forget_history, task_history.CHUNK)
    yield workers.forget_workers()
    yield from _run_until_done(stored_values.delete_expired, stored_values.CHUNK)


def _clear_deleted_queues() -> Plan[None]:
    removed, size = 1, janitor.CHUNK
    while removed:
        removed, size = yield from chunks.run_shrinking(janitor.clear_deleted_queue, size)


def _run_until_done(make_chunk: Callable[[int], Operation[int]], size: int) -> Plan[None]:
    """Runs one chunk after another, until a chunk handles fewer rows than its limit."""
    handled = size
    while handled >= size:
        handled, size = yield from chunks.run_shrinking(make_chunk, size)
