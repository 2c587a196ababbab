"""Runs the schedules that are due, and keeps the history of their runs.

Each run is a row. It is written in the transaction that sends the message and advances the
schedule, so no run is lost or repeated. Within its schedule, a run is identified by the time that
it is scheduled for, which the functions here call `at`.

A schedule's *misfire policy* decides whether a late run still happens. Its *overlap policy* decides
whether a run starts, is skipped or is *queued* while the previous run's message is unfinished. A
queued run has sent nothing yet; it starts once that message has ended.

The generators here yield SQL for the store to run; see `engine/steps.py`. A `TransactionPlan` yields whole
operations instead, each of which is one transaction. `BlockingCall` runs a slow function outside any
transaction. After the commit, `WorkDue` sets a maintenance timer. `create_steps()` runs another operation
within the current transaction.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, Final
from uuid import uuid4

import msgspec

from mqlite.durations import MAX_MS, format_rfc3339
from mqlite.engine import catalog
from mqlite.engine.catalog import Queue, Topic
from mqlite.engine.ids import encode_row_uuid
from mqlite.engine.jobs import job_enqueueing
from mqlite.engine.messages import publishing, send
from mqlite.engine.messages.routing import Routes, compute_routes
from mqlite.engine.schedules import schedules
from mqlite.engine.schedules.schedules import ScheduleRef
from mqlite.engine.state import failure_history
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    RUNS_WITHOUT_WRITE_LOCK,
    SCHEDULE_RUN_DUE,
    BlockingCall,
    Operation,
    OperationSteps,
    ResolveName,
    Row,
    Statement,
    TransactionPlan,
    WorkDue,
    operation,
)
from mqlite.errors import (
    DedupConflict,
    GroupRequired,
    InvalidArgument,
    MessageTooLarge,
    NoSubscription,
    NotFound,
    Unavailable,
)
from mqlite.types.integers import MAX_INT64
from mqlite.types.messages import OutMessage, Publication
from mqlite.types.schedules import RunStatus, Schedule, ScheduleRun

CHUNK: Final = 1000
MAX_ON_TIME_DELAY_MS: Final = 60_000
"""Under the misfire policy "skip", a run that is at most this late still counts as on time."""
MINUTE_MS: Final = 60_000
MAX_QUEUED_RUNS: Final = 100
"""The most queued runs of one schedule. Further runs are skipped."""
_POLL_INTERVAL_MS: Final = 1000
"""How often to check whether a queued run can start. Without polling, finishing any message would
be slower, because it would have to check for a queued run."""

_UNKNOWN_ZONE_RETRY_MS: Final = 3_600_000
"""The delay before retrying a schedule whose time zone this machine does not know."""

_PERMANENT_ERRORS: Final = (
    DedupConflict,
    GroupRequired,
    InvalidArgument,
    MessageTooLarge,
    NoSubscription,
    NotFound,
)
"""The errors that a retry would raise again. A run that raises one is recorded as failed."""

_COLUMNS: Final = "id, scheduled_for, status, message_id, started_at, finished_at, error"
"""The columns of a run. Several functions read the status by its index, 2."""
_MESSAGE_IS_LIVE: Final = f"""
    EXISTS (SELECT 1 FROM mqlite_messages AS m
             WHERE m.message_id = r.message_id AND m.message_id <> ''
               AND m.state <> 'dead_lettered' AND {catalog.queue_exists_sql("m")})
"""
"""The SQL condition that the message of run `r` is neither finished nor a dead letter."""
_FINISHED_AT: Final = """
    (SELECT coalesce(max(at), 0) FROM (
        SELECT f.finished_at AS at FROM mqlite_finished AS f
         WHERE f.message_id = r.message_id AND f.message_id <> ''
        UNION ALL SELECT m.dead_lettered_at FROM mqlite_messages AS m
         WHERE m.message_id = r.message_id AND m.message_id <> '') AS ends)
"""
"""SQL for when the message of run `r` was finished or dead-lettered, or 0 if that is unknown."""

SELECT_NEXT_DUE_SCHEDULES: Final = Sql.no_lock("""
    SELECT id, next_run_at FROM mqlite_schedules
     WHERE paused = 0 AND next_run_at > 0 ORDER BY next_run_at LIMIT ?
""")
"""Selects the schedules that are due first. A `next_run_at` of 0 means that a schedule has no
further run."""
SET_NEXT_RUN: Final = Sql.write("UPDATE mqlite_schedules SET next_run_at = ? WHERE id = ?")
SELECT_RUN: Final = Sql.no_lock(f"""
    SELECT {_COLUMNS} FROM mqlite_runs WHERE schedule_id = ? AND scheduled_for = ?
""")
SELECT_RUNS: Final = Sql.no_lock(f"""
    SELECT {_COLUMNS} FROM mqlite_runs WHERE schedule_id = ? AND scheduled_for < ?
     ORDER BY scheduled_for DESC LIMIT ?
""")
UPSERT_RUN: Final = Sql.write(
    f"""
    INSERT INTO mqlite_runs (
        schedule_id, scheduled_for, status, message_id, started_at, finished_at, error)
    VALUES (?, ?, ?, ?, ?, ?, ?)
        ON CONFLICT (schedule_id, scheduled_for) DO UPDATE SET
        status = excluded.status, message_id = excluded.message_id, error = excluded.error,
        started_at = excluded.started_at, finished_at = excluded.finished_at
        WHERE mqlite_runs.status = 'queued'
    RETURNING {_COLUMNS}
    """,
    stores_error_text=True,
)
"""Inserts a run, or updates a queued one. It returns no row if the run exists in another status."""
SELECT_UNFINISHED: Final = Sql.no_lock(f"""
    SELECT 1 FROM mqlite_runs AS r WHERE schedule_id = ? AND status = 'running' AND {_MESSAGE_IS_LIVE} LIMIT 1
""")
"""Returns a row if the schedule has a run whose message is still unfinished."""
SELECT_QUEUED: Final = Sql.no_lock("""
    SELECT scheduled_for FROM mqlite_runs WHERE schedule_id = ? AND status = 'queued'
     ORDER BY scheduled_for
""")
SELECT_ALL_QUEUED: Final = Sql.no_lock("""
    SELECT schedule_id, min(scheduled_for) FROM mqlite_runs WHERE status = 'queued'
     GROUP BY schedule_id
""")
SELECT_RUNNING: Final = Sql.no_lock("""
    SELECT id, schedule_id, scheduled_for FROM mqlite_runs
     WHERE status = 'running' AND (schedule_id, scheduled_for) > (?, ?)
     ORDER BY schedule_id, scheduled_for LIMIT ?
""")
COMPLETE_ENDED_RUNS: Final = Sql.write(f"""
    UPDATE mqlite_runs AS r
       SET status = 'completed', finished_at = coalesce(nullif({_FINISHED_AT}, 0), ?)
     WHERE id IN (SELECT value FROM json_each(?)) AND NOT {_MESSAGE_IS_LIVE}
""")
"""Marks each given run as completed if its message has ended. Parameters: the time to record if the
message's end time is unknown, and the ids of the runs."""
SELECT_AHEAD_OF_CLOCK: Final = Sql.no_lock("""
    SELECT id FROM mqlite_schedules AS s WHERE next_run_at > 0 AND (?1 < updated_at OR ?1 < (
        SELECT started_at FROM mqlite_runs AS r
         WHERE r.schedule_id = s.id ORDER BY scheduled_for DESC LIMIT 1))
""")
"""Finds the schedules whose last change or last run is in the future, which means that the clock
was set back."""
SELECT_ANY_OLD_RUN: Final = Sql.no_lock(
    "SELECT 1 FROM mqlite_runs WHERE finished_at > 0 AND finished_at <= ? LIMIT 1"
)
DELETE_OLD: Final = Sql.write("""
    DELETE FROM mqlite_runs WHERE id IN (
        SELECT id FROM mqlite_runs WHERE finished_at > 0 AND finished_at <= ? LIMIT ?)
    RETURNING 1
""")


def run_due_schedules() -> TransactionPlan[None]:
    """Runs all due schedules, each in its own transaction."""
    blocked_ids: set[int] = set()
    while (due_run := (yield next_due(blocked_ids))) is not None:
        schedule, at = due_run
        try:
            routes = yield from _routes(schedule)
            run_operation = _with_message_size(run(schedule.id, at, routes), schedule)
            # An application's open transaction might hold a lock that this run needs. With
            # `fail_fast_if_locked` the run then raises Unavailable, so that it does not hold up the other
            # schedules.
            yield msgspec.structs.replace(run_operation, fail_fast_if_locked=True)
        except _PERMANENT_ERRORS as refusal:
            yield fail(schedule.id, at, str(refusal))
        except Unavailable as error:
            if error.reason != "open_transaction":
                raise
            blocked_ids.add(schedules.row_id(schedule))


def run_now(ref: ScheduleRef, *, force: bool = False) -> TransactionPlan[ScheduleRun]:
    """Runs a schedule immediately, even a paused one, without changing its regular times. `force`
    ignores the overlap policy.

    Raises NotFound. If the send fails permanently, it records a failed run and raises the send's
    error.
    """
    schedule = yield schedules.get(ref)
    routes = yield from _routes(schedule)
    try:
        started: ScheduleRun = yield _with_message_size(
            run_extra(schedule.id, force, routes), schedule
        )
        return started
    except _PERMANENT_ERRORS as refusal:
        yield fail_extra(schedule.id, str(refusal))
        raise


def _with_message_size(sending: Operation[Any], schedule: Schedule) -> Operation[Any]:
    """Gives the operation the size of its message, so that the store treats it as a send. On a full
    disk, it then cannot use the space that is reserved for consumers."""
    return msgspec.structs.replace(sending, estimated_bytes=send.estimate_bytes([schedule.message]))


def _routes(schedule: Schedule) -> TransactionPlan[Routes | None]:
    """Returns the subscriptions that the schedule's message matches if its target is a topic with
    filters, and otherwise None. The filters run here, outside any transaction."""
    target: Queue | Topic | None = yield catalog.look_up(schedule.queue)
    if not isinstance(target, Topic) or not target.has_filters:
        return None
    now: int = yield present()
    routes: Routes = yield BlockingCall(
        partial(compute_routes, target, [schedule.message], now, [now])
    )
    return routes


@operation(read_only=True)
def present() -> OperationSteps[int]:
    """Returns the store's current time. A plan needs this operation, because it cannot yield
    `GET_TIME`."""
    now: int = yield GET_TIME
    return now


@operation()
def next_due(blocked_ids: Collection[int] = ()) -> OperationSteps[tuple[Schedule, int] | None]:
    """Returns a schedule that should run now and the time that the run is for, or None.

    `blocked_ids` has the row ids of schedules to skip for now, because an application's open
    transaction holds a lock that their runs need.
    """
    now: int = yield GET_TIME
    # Read one more schedule than are blocked, so that the earliest unblocked one is among them.
    rows = yield Statement(SELECT_NEXT_DUE_SCHEDULES, (len(blocked_ids) + 1,))
    upcoming = [row for row in rows if row[0] not in blocked_ids]
    if upcoming and upcoming[0][1] <= now:
        id_, at = upcoming[0]
        return (yield from _schedule(id_)), at
    # No regular run is due, so look for a queued run whose previous run has finished.
    for id_, at in (queued := (yield Statement(SELECT_ALL_QUEUED))):
        if id_ not in blocked_ids and not (yield Statement(SELECT_UNFINISHED, (id_,))):
            return (yield from _schedule(id_)), at
    if upcoming:
        yield WorkDue(SCHEDULE_RUN_DUE, upcoming[0][1])
    if queued or blocked_ids:
        yield WorkDue(SCHEDULE_RUN_DUE, now + _POLL_INTERVAL_MS)
    return None


def _schedule(id_: int) -> OperationSteps[Schedule]:
    return (yield from schedules.require_schedule(ScheduleRef(id=encode_row_uuid("schedule", id_))))


@operation()
def run(schedule_id: str, at: int, routes: Routes | None = None) -> OperationSteps[None]:
    """Runs a schedule for its due or queued time `at`. If the misfire policy says that it is too
    late, the run is recorded as skipped. Raises the errors of a send."""
    schedule = yield from _still_due(schedule_id, at)
    if schedule is None:
        return
    now: int = yield GET_TIME
    allowed_lateness_ms = {
        "fire_once": MAX_MS,
        "skip": MAX_ON_TIME_DELAY_MS,
        "within": schedule.misfire_grace_ms,
    }
    earliest_allowed = now - allowed_lateness_ms[schedule.misfire_policy]
    if at != schedule.next_run_at_ms:  # a queued run, for which the schedule has already advanced
        yield from _start_run(schedule, at, now, routes)
    elif at >= earliest_allowed:
        yield from _advance(schedule, now)
        yield from _start_run(schedule, at, now, routes)
    else:
        # The run is too late. Advance only to the first time that is not too late, because that
        # time might already be due, and must then still run.
        yield from _advance(schedule, earliest_allowed - 1)
        yield from _record_run(
            schedule, at, now, "skipped", error="missed: it could not run in time"
        )


@operation()
def fail(schedule_id: str, at: int, error: str) -> OperationSteps[None]:
    """Records a failed run for the time `at`. Unless the run was queued, which has already advanced
    the schedule, this advances it."""
    schedule = yield from _still_due(schedule_id, at)
    if schedule is None:
        return
    now: int = yield GET_TIME
    if at == schedule.next_run_at_ms:
        try:
            yield from _advance(schedule, now)
        except InvalidArgument:  # a time zone that this machine does not know
            yield Statement(
                SET_NEXT_RUN, (now + _UNKNOWN_ZONE_RETRY_MS, schedules.row_id(schedule))
            )
    yield from _record_run(schedule, at, now, "failed", error=error)


def _still_due(schedule_id: str, at: int) -> OperationSteps[Schedule | None]:
    """Returns the schedule if it is still due or queued for the time `at`; None if it was changed
    or deleted since."""
    try:
        schedule = yield from schedules.require_schedule(ScheduleRef(id=schedule_id))
    except NotFound:
        return None
    if schedule.next_run_at_ms == at and not schedule.paused:
        return schedule
    run_rows = yield Statement(SELECT_RUN, (schedules.row_id(schedule), at))
    return schedule if run_rows and run_rows[0][2] == "queued" else None


@operation()
def run_extra(
    schedule_id: str, force: bool, routes: Routes | None = None
) -> OperationSteps[ScheduleRun]:
    """Runs a schedule now, in addition to its regular times, for `run_now`. Raises NotFound, and
    the errors of a send."""
    schedule = yield from schedules.require_schedule(ScheduleRef(id=schedule_id))
    now: int = yield GET_TIME
    at = yield from _unused_run_time(schedule, now)
    return (yield from _start_run(schedule, at, now, routes, forced=force))


@operation()
def fail_extra(schedule_id: str, error: str) -> OperationSteps[None]:
    """Records that a run started by `run_now` failed. Raises NotFound."""
    schedule = yield from schedules.require_schedule(ScheduleRef(id=schedule_id))
    now: int = yield GET_TIME
    at = yield from _unused_run_time(schedule, now)
    yield from _record_run(schedule, at, now, "failed", error=error)


def _unused_run_time(schedule: Schedule, now: int) -> OperationSteps[int]:
    """Returns the first millisecond from `now` for which the schedule has no run. Whole minutes are
    skipped, because regular runs use them."""
    at = now
    while at % MINUTE_MS == 0 or (yield Statement(SELECT_RUN, (schedules.row_id(schedule), at))):
        at += 1
    return at


def _advance(schedule: Schedule, after: int) -> OperationSteps[None]:
    """Sets the schedule's next run to its first time after `after`, or to 0 if there is none."""
    due = schedules.next_run_after(schedule, after)
    yield Statement(SET_NEXT_RUN, (due or 0, schedules.row_id(schedule)))


def _start_run(
    schedule: Schedule, at: int, now: int, routes: Routes | None, *, forced: bool = False
) -> OperationSteps[ScheduleRun]:
    """Sends a run's message, unless the run already exists or the overlap policy holds it back."""
    run_rows = yield Statement(SELECT_RUN, (schedules.row_id(schedule), at))
    if run_rows and run_rows[0][2] != "queued":
        return _run_from_row(schedule, run_rows[0])
    overlap = None if forced else (yield from _check_overlap(schedule, at))
    if overlap is not None:
        return (yield from _record_run(schedule, at, now, *overlap))
    target: Queue | Topic | None = yield ResolveName(schedule.queue)
    # The id is random. A producer that could predict it could send a message with that id first,
    # and the run's message would then be dropped as a duplicate.
    message_id = str(uuid4())
    started = yield from _record_run(schedule, at, now, "running", message_id)
    fields: dict[str, Any] = msgspec.structs.asdict(schedule.message) | {"message_id": message_id}
    if isinstance(target, Topic):
        publication = Publication(**fields, idempotency_key=f"{schedule.id}:{format_rfc3339(at)}")
        yield from publishing.publish(
            target.name, [publication], max_bytes=None, routes=routes
        ).create_steps()
    elif schedule.job is not None:
        job = schedules.build_job_for_run(schedule.job, schedule.queue, OutMessage(**fields))
        # The message was checked when the schedule was stored, so no size limit applies here.
        yield from job_enqueueing.enqueue([job], MAX_INT64).create_steps()
    else:
        yield from send.send(schedule.queue, [OutMessage(**fields)], max_bytes=None).create_steps()
    return started


def _check_overlap(
    schedule: Schedule, at: int
) -> OperationSteps[tuple[RunStatus, str, str] | None]:
    """Applies the overlap policy. Returns None if the run may start. Otherwise it returns the last
    three arguments for `_record_run`: the status, an empty message id, and the reason for skipping,
    if any."""
    if schedule.overlap_policy == "allow":
        return None
    id_ = schedules.row_id(schedule)
    queued = [time for (time,) in (yield Statement(SELECT_QUEUED, (id_,)))]
    queued_earlier = [time for time in queued if time < at]
    if not queued_earlier and not (yield Statement(SELECT_UNFINISHED, (id_,))):
        return None
    if schedule.overlap_policy == "skip":
        return "skipped", "", "the previous run's message is not finished"
    if len(queued_earlier) >= MAX_QUEUED_RUNS:
        return "skipped", "", f"{MAX_QUEUED_RUNS} runs are queued already"
    return "queued", "", ""


def _record_run(
    schedule: Schedule,
    at: int,
    now: int,
    status: RunStatus,
    message_id: str = "",
    error: str = "",
) -> OperationSteps[ScheduleRun]:
    """Writes a run with this status, and returns the stored run."""
    finished_at = 0 if status in ("queued", "running") else now
    row = (status, message_id, now, finished_at, failure_history.truncate_for_storage(error))
    rows = yield Statement(UPSERT_RUN, (schedules.row_id(schedule), at, *row))
    # No row means that this time already has a run that is not queued, for example because the
    # clock was set back. That run is kept.
    if not rows:
        rows = yield Statement(SELECT_RUN, (schedules.row_id(schedule), at))
    if status == "queued":
        yield WorkDue(SCHEDULE_RUN_DUE, now + _POLL_INTERVAL_MS)
    return _run_from_row(schedule, rows[0])


def _run_from_row(schedule: Schedule, row: Row) -> ScheduleRun:
    id_, scheduled_for, status, message_id, started_at, finished_at, error = row
    return ScheduleRun(
        id=encode_row_uuid("run", id_),
        schedule_id=schedule.id,
        scheduled_for_ms=scheduled_for,
        status=status,
        message_id=message_id,
        started_at_ms=started_at,
        finished_at_ms=finished_at,
        error=error,
    )


@operation()
def list_runs(ref: ScheduleRef, before: int, limit: int) -> OperationSteps[list[ScheduleRun]]:
    """Returns a schedule's runs for times before `before` (epoch milliseconds; 0 for all), newest
    first. Raises NotFound."""
    schedule = yield from schedules.require_schedule(ref)
    page = (schedules.row_id(schedule), before or MAX_MS, limit)
    rows = yield Statement(SELECT_RUNS, page)
    if running := [row[0] for row in rows if row[2] == "running"]:
        yield from _complete(running)
        rows = yield Statement(SELECT_RUNS, page)
    return [_run_from_row(schedule, row) for row in rows]


def _complete(ids: Sequence[int]) -> OperationSteps[None]:
    """Marks each of these runs as completed if its message is finished or dead-lettered."""
    now: int = yield GET_TIME
    yield Statement(COMPLETE_ENDED_RUNS, (now, json.dumps(ids)))


def maintain_runs(retained_ms: int) -> TransactionPlan[None]:
    """The maintenance pass for schedules. It corrects next run times after the clock was set back,
    completes the runs whose messages have ended, and deletes runs that finished more than
    `retained_ms` ago."""
    yield come_back()
    # The cursor is the schedule id and the scheduled time of the last run that was checked.
    after: tuple[int, int] | None = (0, 0)
    while after is not None:
        after = yield complete_after(*after)
    while (yield forget(retained_ms)) >= CHUNK:
        pass


@operation()
def come_back() -> OperationSteps[None]:
    """Corrects the schedules' next run times if the clock was set back by more than a minute. Those
    times were computed from the later clock, and may now be too far ahead, so this computes them
    again from the current time. A time that already has a run is not run again."""
    now: int = yield GET_TIME
    for (id_,) in (yield Statement(SELECT_AHEAD_OF_CLOCK, (now + MINUTE_MS,))):
        schedule = yield from _schedule(id_)
        try:
            due = schedules.next_run_after(schedule, now)
        except InvalidArgument:  # a time zone that this machine does not know
            continue
        if due is not None and due < schedule.next_run_at_ms:
            yield Statement(SET_NEXT_RUN, (due, id_))
            yield WorkDue(SCHEDULE_RUN_DUE, due)


@operation()
def complete_after(
    schedule_id: int, scheduled_for: int, limit: int = CHUNK
) -> OperationSteps[tuple[int, int] | None]:
    """Completes the runs whose messages have ended, among the next `limit` running runs after the
    cursor (`schedule_id`, `scheduled_for`). Returns the next cursor, or None at the end."""
    rows = yield Statement(SELECT_RUNNING, (schedule_id, scheduled_for, limit))
    if rows:
        yield from _complete([row[0] for row in rows])
    return rows[-1][1:] if len(rows) == limit else None


@operation()
def forget(retained_ms: int, limit: int = CHUNK) -> OperationSteps[int]:
    """Deletes a chunk of old runs, and returns how many."""
    now: int = yield GET_TIME
    # The SQLite store first runs maintenance without the write lock (`RUNS_WITHOUT_WRITE_LOCK`). Return early then
    # if there is nothing to delete, so that the lock is not taken.
    if (yield RUNS_WITHOUT_WRITE_LOCK) and not (
        yield Statement(SELECT_ANY_OLD_RUN, (now - retained_ms,))
    ):
        return 0
    return len((yield Statement(DELETE_OLD, (now - retained_ms, limit))))
