"""Records the heartbeats of workers, lists workers, and passes drain requests on to them.

To *drain* is to stop taking jobs and finish the running ones. The `drain` column is an operator's
request to do so; `draining` is what the worker reports of itself.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `FinalStatement` marks the final statement, so that the store can commit with it.
`MARK_SAFE_TO_RETRY` lets the store rerun an operation whose commit has an unknown outcome.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from mqlite.engine.activity import task_history
from mqlite.engine.names import check_name
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_EXPIRY_POSTPONED_UNTIL,
    GET_TIME,
    MARK_SAFE_TO_RETRY,
    ExecuteMany,
    FinalStatement,
    OperationSteps,
    Statement,
    operation,
)
from mqlite.errors import InvalidArgument, MessageTooLarge, NotFound, PermissionDenied
from mqlite.types.activity import (
    MAX_LISTED_WORKERS,
    MAX_RUNNING_JOBS_PER_HEARTBEAT,
    MAX_TASKS,
    WORKER_DEAD_AFTER_MS,
    WORKER_REMOVED_AFTER_MS,
    HeartbeatReply,
    TaskSample,
    WorkerInfo,
    WorkerReport,
    WorkerState,
)

_MAX_REPORT_BYTES: Final = 4 * 1024 * 1024

REGISTER: Final = Sql.write(
    """
    INSERT INTO mqlite_workers (
        worker_id, key_id, started_at, seen_at, counted, draining, stopped, report)
    VALUES (?1, ?2, ?3, ?3, 0, ?4, ?5, ?6)
    ON CONFLICT (worker_id) DO UPDATE
       SET key_id = excluded.key_id, seen_at = excluded.seen_at, draining = excluded.draining,
           stopped = mqlite_workers.stopped | excluded.stopped, report = excluded.report
     WHERE coalesce(mqlite_workers.key_id, excluded.key_id) = excluded.key_id
    RETURNING counted, drain
""",
    never_locked_by_app=True,
)
"""Inserts or updates a worker's row. Parameters: the worker id, the access key's id, the current
time, `draining`, `stopped` and the report. It returns no row if the worker belongs to another
credential."""
DETACH_FROM_INVALID_KEY: Final = Sql.write("""
    UPDATE mqlite_workers SET key_id = NULL
     WHERE worker_id = ?1 AND EXISTS (
        SELECT 1 FROM mqlite_keys AS k
         WHERE k.id = mqlite_workers.key_id AND (k.revoked_at > 0 OR k.expires_at BETWEEN 1 AND ?2))
""")
"""Detaches a worker from its access key, if that key is revoked or has expired by the time `?2`. An
`expires_at` of 0 means that the key never expires."""
SET_LAST_COUNTED_BATCH: Final = Sql.write(
    "UPDATE mqlite_workers SET counted = ? WHERE worker_id = ?"
)
"""Stores the number of the last batch of samples that was added for a worker. A sample is the
worker's statistics for one task."""
SELECT_WORKERS: Final = Sql.no_lock("""
    SELECT started_at, seen_at, drain | draining, report FROM mqlite_workers
     WHERE stopped = 0 AND seen_at > ? ORDER BY seen_at DESC LIMIT ?
""")
DRAIN: Final = Sql.write("""
    UPDATE mqlite_workers SET drain = 1 WHERE worker_id = ? AND stopped = 0 AND seen_at > ? RETURNING 1
""")
SELECT_SILENT: Final = Sql.skip_locked("SELECT worker_id FROM mqlite_workers WHERE seen_at <= ?")
DELETE: Final = Sql.write("DELETE FROM mqlite_workers WHERE worker_id = ?")


@operation()
def heartbeat(
    worker: WorkerReport | None,
    sent_at: int,
    batch: int,
    samples: Sequence[TaskSample],
    *,
    draining: bool,
    stopped: bool,
    key_id: str = "",
) -> OperationSteps[HeartbeatReply]:
    """Stores a worker's report, and adds its samples unless this `batch` was added before. A
    stopped worker's row is kept for a while, so that a retried heartbeat is still recognized.

    A worker belongs to the access key that registered it, until that key is revoked or expires. All
    other credentials share the empty `key_id`. Raises InvalidArgument, MessageTooLarge,
    PermissionDenied.
    """
    if worker is None:
        raise InvalidArgument("worker must be given")
    check_name(worker.id, "worker.id")
    if len(samples) > 2 * MAX_TASKS:
        raise MessageTooLarge(
            f"{len(samples)} samples in a heartbeat, the limit is {2 * MAX_TASKS}"
        )
    yield MARK_SAFE_TO_RETRY
    now: int = yield GET_TIME
    # `sent_at` and the jobs' start times come from the worker's clock, so convert them to ours.
    clock_skew = sent_at - now if sent_at else 0
    running = [
        replace(job, started_at_ms=min(max(job.started_at_ms - clock_skew, 0), now))
        for job in worker.running[:MAX_RUNNING_JOBS_PER_HEARTBEAT]
    ]
    # `json.dumps` writes only ASCII, which every database encoding can store.
    report = json.dumps(msgspec.to_builtins(replace(worker, running=running)))
    if len(report) > _MAX_REPORT_BYTES:
        raise MessageTooLarge(f"the report of a worker must be at most {_MAX_REPORT_BYTES} bytes")
    register = Statement(REGISTER, (worker.id, key_id, now, int(draining), int(stopped), report))
    if not (registered := (yield register if samples else FinalStatement(register))):
        # The worker belongs to another credential. Detach it if that is no longer valid, and retry.
        yield ExecuteMany(DETACH_FROM_INVALID_KEY, [(worker.id, now)])
        if not (registered := (yield register)):
            raise PermissionDenied(
                f"worker {worker.id!r} was registered with another credential; use a new worker id"
            )
    [(last_counted_batch, drain)] = registered
    if samples and batch > last_counted_batch:
        yield ExecuteMany(SET_LAST_COUNTED_BATCH, [(batch, worker.id)])
        yield from task_history.add_samples(samples, now)
    return HeartbeatReply(now, bool(drain))


@operation(read_only=True)
def list_workers() -> OperationSteps[list[WorkerInfo]]:
    """Returns the workers that have not stopped, sorted by host and process id."""
    now: int = yield GET_TIME
    rows = yield Statement(SELECT_WORKERS, (now - WORKER_REMOVED_AFTER_MS, MAX_LISTED_WORKERS))
    # While the database is locked, workers cannot write heartbeats, so none is reported as dead.
    # `GET_EXPIRY_POSTPONED_UNTIL` is the time until which leases do not expire because of such a lock.
    database_locked = (yield GET_EXPIRY_POSTPONED_UNTIL) > now
    workers = []
    for started_at, seen_at, is_draining, report_json in rows:
        state: WorkerState = "draining" if is_draining else "running"
        report = msgspec.json.decode(report_json, type=WorkerReport)
        if now - seen_at >= WORKER_DEAD_AFTER_MS and not database_locked:
            state, report.problem = "dead", ""
        workers.append(
            WorkerInfo(
                **asdict(report),
                # A worker with a problem is reported as "dead", because clients of earlier releases
                # could not decode a new state.
                state="dead" if report.problem else state,
                started_at_ms=started_at,
                last_heartbeat_ms=seen_at,
            )
        )
    return sorted(workers, key=lambda worker: (worker.host, worker.pid, worker.id))


@operation()
def drain_worker(worker_id: str) -> OperationSteps[None]:
    """Marks a worker to be drained; the response to its next heartbeat reports this. Raises
    InvalidArgument, NotFound."""
    check_name(worker_id, "id")
    yield MARK_SAFE_TO_RETRY
    now: int = yield GET_TIME
    if not (yield Statement(DRAIN, (worker_id, now - WORKER_REMOVED_AFTER_MS))):
        raise NotFound(f"worker {worker_id!r} does not exist")


@operation()
def forget_workers() -> OperationSteps[None]:
    """Deletes the workers that have sent no heartbeat for `WORKER_REMOVED_AFTER_MS`."""
    now: int = yield GET_TIME
    if rows := (yield Statement(SELECT_SILENT, (now - WORKER_REMOVED_AFTER_MS,))):
        yield ExecuteMany(DELETE, rows)
