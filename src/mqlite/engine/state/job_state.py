"""Updates a job in the same transaction as its message, and starts or cancels the jobs that depend
on it.

A job has an id, and also `seq`, the sequence number of its message. Its `phase` is one of:

- "open": the state of the job's message is also the state of the job.
- "blocked": the job cannot run until other jobs end, or until an application signals it.
- "limited": the job needs a *slot*, which is a share of a concurrency or rate limit.
- one of `FINAL_PHASES`: the job has ended. `forget_at`, which is 0 until then, says when the job can be
  deleted.

A *follower* is a job that runs after other jobs, its *predecessors*. A row of `mqlite_dependencies`
links a follower (`job_id`) to a predecessor (`after_id`), and the follower's `waiting_for` counts
the predecessors that still block it. In this file, a job is *waiting* while that is above 0. A
*failure handler* (`if_failed`) is a follower that runs only if a predecessor failed.

With concurrent writers, a transaction must lock a job's message before it changes the job's phase.
If another transaction has that lock, the code here records a *follow-up*, which does the work after
the commit. It also records one inside an application's own PostgreSQL transaction (`IN_APP_TRANSACTION`),
which can stay open for long and so must not lock rows that others need.

The generators here yield SQL for the store to run; see `engine/steps.py`. After the commit, `MessagesReady`
wakes receivers and `WorkDue` sets a maintenance timer. In SQL, no-ops such as `+ 0` and `|| ''` keep
the planner from choosing a worse index.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from itertools import chain
from typing import Final, Literal, NamedTuple, get_args

import msgspec

from mqlite.engine import content
from mqlite.engine.catalog import Queue
from mqlite.engine.state import admission, failure_history, follow_ups, job_limits, waits
from mqlite.engine.state.fifo import MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    IN_APP_TRANSACTION,
    TTL_EXPIRY_DUE,
    ExecuteMany,
    HasDiskSpace,
    MessagesReady,
    OperationSteps,
    Row,
    Statement,
    WakeWaiters,
    WorkDue,
)
from mqlite.types.activity import AttemptReport
from mqlite.types.jobs import HANDLER_NOT_NEEDED_ERROR, MAX_ARGUMENT_BYTES
from mqlite.types.limits import MAX_WAIT_MS

_MAX_DEPTH: Final = 16
"""How many levels of followers or child jobs a cancellation handles one by one. For deeper
followers, it reads all connected jobs at once, which is cheaper. Deeper children are left to a
follow-up."""
_MAX_JOBS_PER_JSON: Final = 48
"""The most jobs whose results and reports are passed in one JSON object. SQLite searches the object
linearly for each row, so a large object would be slow."""
_LOW_SPACE_BYTES: Final = 16 * 1024 * 1024
"""If less disk space than this is free, a job's arguments are not kept when it ends, so that ending
it frees space."""

Ending = Literal["completed", "failed", "canceled"]
FINAL_PHASES: Final = get_args(Ending)
CanceledMessagesByQueue = dict[int, list[MessageRef]]
"""The messages of canceled jobs, by queue id. A `MessageRef` has a message's sequence number and
its links to other rows. Code that gets this result must delete the messages, with
`removal.delete_canceled_job_messages`."""

_ORDINARY, _FAILURE_HANDLERS, _BOTH_KINDS = (0, 0), (1, 1), (0, 1)
"""Which followers to select, as bounds for `if_failed BETWEEN ? AND ?`."""

JOB_PHASE_SQL: Final = """(
    SELECT j.phase FROM mqlite_jobs AS j WHERE j.seq = mqlite_messages.seq AND j.forget_at = 0)"""
"""SQL for the phase of a message's job; NULL unless the message has an unfinished job. A message
can outlive its job's end, for example when a receive-and-delete is undone. It then counts as a
plain message."""
_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"
_MESSAGE_COLUMN: Final = "(SELECT m.{} FROM mqlite_messages AS m WHERE m.seq = mqlite_jobs.seq)"
"""SQL for a column of the job's message; format it with the column's name."""
JOB_ARGUMENTS_SQL: Final = f"""(
    SELECT substr({content.BODY_SQL}, 1, {MAX_ARGUMENT_BYTES + 1})
      FROM mqlite_messages AS b WHERE b.seq = {{}}.seq)"""
"""SQL for the beginning of a job's body; format it with the job's table alias. The extra byte
reveals whether the body was cut."""
SET_PHASE_WHEN_DUE: Final = Sql.write(f"""
    UPDATE mqlite_jobs
       SET phase = CASE WHEN waiting_for > 0 THEN 'blocked'
                        WHEN limit_key <> '' THEN 'limited' ELSE 'open' END
     WHERE {_SEQ_IN_LIST} RETURNING seq, phase, limit_key
""")
"""Sets the phase of due jobs, according to whether they must still wait for a predecessor or a
slot."""
ACTIVATE: Final = Sql.write(f"""
    UPDATE mqlite_messages SET state = 'active' WHERE {_SEQ_IN_LIST} AND state = 'deferred'
    RETURNING queue_id, head
""")
RESET_AFTER_FAILURE: Final = Sql.write(
    f"""
    UPDATE mqlite_jobs SET progress = 0, note = '', error = ? WHERE {_SEQ_IN_LIST} RETURNING seq, limit_key
    """,
    stores_error_text=True,
)
"""Clears the progress of jobs whose attempt has failed, and stores the error."""
CLEAR_PROGRESS: Final = Sql.write(
    f"UPDATE mqlite_jobs SET progress = 0, note = '' WHERE {_SEQ_IN_LIST} RETURNING limit_key"
)
CLEAR_PROGRESS_OF_ONE: Final = Sql.write(
    "UPDATE mqlite_jobs SET progress = 0, note = '' WHERE seq = ? RETURNING seq, limit_key"
)
REOPEN: Final = Sql.write("""
    UPDATE mqlite_jobs
       SET seq = ?1, queue_id = ?2, queue_name = ?3, finished_at = 0, forget_at = 0, progress = 0,
           note = '', error = '', arguments = NULL,
           debounce_key = CASE WHEN queue_id = ?2 THEN debounce_key ELSE '' END
     WHERE job_id = ?4
""")
"""Makes a failed job unfinished again. Parameters: its message's sequence number, queue id and
queue name, and the job's id."""
COPY_ATTEMPTS: Final = Sql.write("UPDATE mqlite_jobs SET attempts = ?, arguments = ? WHERE seq = ?")
"""Copies the delivery count and arguments to a job whose message is deleted before `END_JOBS` runs."""
_JSON_ENTRY_OF_JOB: Final = """json_extract(?, '$."' || seq || '"')"""
"""SQL for the job's entry in a parameter that is a JSON object keyed by sequence number."""


def end_job_set_clause(
    phase: str,
    error: str,
    now: str,
    canceled: str,
    not_completed: str,
    keep_flag: str,
    result: str,
    timing: str,
) -> str:
    """Returns the SET clause that ends a job. Each argument is an SQL expression:

    - `canceled`: 1 if the job is canceled. If it was running, `lease_until` then records when its
      lease ends, so that its worker can be notified until that time.
    - `not_completed`: 1 if it failed or is canceled. Its unique key is then saved for a retry.
    - `keep_flag`: the result of `keep_arguments_match_value`.
    - `timing`: the last attempt's report as JSON; see `failure_history.attempt_summary_values`.

    `awaited` is above 0 if a *parent* job has paused until this job ends. The clause then
    increments it, to tell a PostgreSQL trigger that this transaction wakes the parents itself.
    Without the increment, the trigger would record a follow-up to wake them.
    """
    return f"""phase = {phase}, error = {error}, finished_at = {now}, forget_at = {now} + retain_ms,
           unique_key = '', awaited = awaited + min(awaited, 1), waiting_for = 0,
           attempts = coalesce({_MESSAGE_COLUMN.format("delivery_count")}, attempts),
           lease_until = CASE WHEN {canceled} = 1
                              THEN coalesce({_MESSAGE_COLUMN.format("locked_until")}, 0) ELSE 0 END,
           former_key = CASE WHEN {not_completed} = 1 THEN unique_key ELSE '' END,
           arguments = CASE WHEN keep_arguments = {keep_flag}
                            THEN coalesce({JOB_ARGUMENTS_SQL.format("mqlite_jobs")}, arguments) END,
           result = coalesce({result}, result), last_attempt = {timing}"""


END_JOBS: Final = Sql.write(
    f"""
    UPDATE mqlite_jobs SET {end_job_set_clause("?", "?", "?", "?", "?", "?", f"CAST({_JSON_ENTRY_OF_JOB} AS BLOB)", _JSON_ENTRY_OF_JOB)}
     WHERE {_SEQ_IN_LIST} AND forget_at = 0
    RETURNING seq, job_id, queue_name, limit_key, followed, lease_until, parked_in, awaited
    """,
    stores_error_text=True,
)
"""Ends unfinished jobs, and returns the fields of `_EndedJob`. The parameters are:

- the phase, the error, and the current time (twice);
- `canceled`, `not_completed` and `keep_flag`, as described in `end_job_set_clause`;
- the results and the timings, as two JSON objects keyed by sequence number;
- the JSON list of sequence numbers.
"""
SET_ERROR: Final = Sql.write(
    f"UPDATE mqlite_jobs SET error = ? WHERE {_SEQ_IN_LIST}", stores_error_text=True
)
EXTEND_RETENTION: Final = Sql.write(
    "UPDATE mqlite_jobs SET forget_at = max(forget_at, ?) WHERE seq = ?"
)
SELECT_FOLLOWERS: Final = Sql.no_lock("""
    SELECT j.seq, d.after_id FROM mqlite_dependencies AS d CROSS JOIN mqlite_jobs AS j ON j.job_id = d.job_id
     WHERE d.after_id IN (SELECT value FROM json_each(?)) AND j.waiting_for > 0
       AND j.if_failed BETWEEN ? AND ?
""")
"""Selects the waiting followers of the given job ids, each with the id of that predecessor."""
SELECT_UNNEEDED_HANDLERS: Final = Sql.no_lock(f"""
    SELECT seq FROM mqlite_jobs WHERE {_SEQ_IN_LIST} AND (
        SELECT a.seq FROM mqlite_dependencies AS d CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
         WHERE d.job_id = mqlite_jobs.job_id AND a.phase || '' = 'failed' LIMIT 1) IS NULL
""")
"""Selects the given failure handlers that have no failed predecessor."""
SELECT_WORKFLOWS: Final = Sql.no_lock(
    "SELECT DISTINCT workflow FROM mqlite_jobs WHERE job_id IN (SELECT value FROM json_each(?))"
)
SELECT_PENDING_DEPENDENCIES: Final = Sql.no_lock("""
    SELECT d.after_id, d.job_id FROM mqlite_jobs AS j
     CROSS JOIN mqlite_dependencies AS d ON d.job_id = j.job_id
     WHERE j.workflow IN (SELECT value FROM json_each(?))
       AND j.followed + j.step > 0 AND j.waiting_for > 0 AND j.if_failed = 0
""")
"""Selects the predecessor's and the follower's id for each dependency of a waiting job in these
workflows, except for failure handlers.

A *workflow* is a set of jobs connected by dependencies. `followed + step > 0` means that a job has
a follower or a predecessor. The index of workflows covers only such jobs, so the query needs that
condition to use the index.
"""
LOCK_MESSAGES: Final = Sql.skip_locked(
    f"SELECT queue_id, {MESSAGE_REF_COLUMNS} FROM mqlite_messages WHERE {_SEQ_IN_LIST} ORDER BY seq"
)
_FROM_PREDECESSORS: Final = """
      FROM mqlite_dependencies AS d CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
     WHERE d.job_id = mqlite_jobs.job_id
"""
"""Joins the predecessors `a` of the outer query's job."""
SELECT_PREDECESSOR_STATES: Final = Sql.no_lock(f"""
    SELECT seq, waiting_for - (SELECT count(*) {_FROM_PREDECESSORS} AND a.forget_at + 0 = 0),
           CASE WHEN if_failed = 0 THEN (
                SELECT a.phase || ' ' || a.job_id {_FROM_PREDECESSORS} AND a.phase || '' IN ('failed', 'canceled')
                 ORDER BY d.place LIMIT 1) END
      FROM mqlite_jobs WHERE {_SEQ_IN_LIST} AND waiting_for > 0
""")
"""Selects three columns for each waiting job: its sequence number; how many predecessors have ended
but are still counted in `waiting_for`; and "<phase> <id>" of the first predecessor that failed or
was canceled. The last is NULL if there is none, and for a failure handler."""
SELECT_WAITING: Final = Sql.no_lock(
    f"SELECT seq FROM mqlite_jobs WHERE {_SEQ_IN_LIST} AND waiting_for > 0"
)
SUBTRACT_FROM_WAITING_FOR: Final = Sql.write(f"""
    UPDATE mqlite_jobs SET waiting_for = waiting_for - ? WHERE {_SEQ_IN_LIST}
    RETURNING seq, waiting_for, phase, if_failed
""")
RESTART_AGE: Final = Sql.write(f"""
    UPDATE mqlite_messages
       SET enqueued_at = ?, sort_at = max(sort_at, ?),
           expires_at = CASE WHEN ttl_ms > 0 THEN max(visible_at, ?) + ttl_ms ELSE 0 END
     WHERE {_SEQ_IN_LIST} RETURNING expires_at
""")
"""Restarts the age, the position in the queue (`sort_at`) and the time to live of the messages of
unblocked jobs. Parameters: the current time (three times), and the sequence numbers."""


class _EndedJob(NamedTuple):
    """A job that has just ended."""

    seq: int
    job_id: str
    queue_name: str
    limit_key: str
    followed: int
    """1 if it has followers."""
    lease_until: int
    """When its lease would have ended, if it was canceled while running; otherwise 0."""
    parked_in: int
    """The id of the job's last pause, or 0 if it never paused. A job *parks* (pauses) until a time,
    an application's signal, or the end of its *children*: jobs that it enqueues as it parks. So a
    job with 0 here has no children to cancel."""
    awaited: int
    """Above 0 if a parent waits for it."""


class _Follower(NamedTuple):
    """A waiting job whose message this transaction has locked. `predecessor_ids` has only the
    predecessors that were passed to `_lock_followers`."""

    queue_id: int
    ref: MessageRef
    predecessor_ids: list[str]


def job_ended_signal(job_id: str) -> WakeWaiters:
    """Returns the `WakeWaiters` (a wake-up after the commit) for the callers that wait for this job to
    end."""
    return WakeWaiters.for_name(f"job {job_id}")


def running_job_canceled_signal(queue_name: str) -> WakeWaiters:
    """Returns the `WakeWaiters` that notifies a queue's workers that a running job was canceled."""
    return WakeWaiters.for_name(f"queue {queue_name}", rare=True)


def set_phases_of_due_jobs(seqs: Sequence[int]) -> OperationSteps[list[int]]:
    """Sets the phases of jobs that have become due, and returns the sequence numbers of the "open"
    ones. It defers the messages of the others (hides them from claims), and then gives any free
    slots to the "limited" ones."""
    if not seqs:
        return []
    rows = yield Statement(SET_PHASE_WHEN_DUE, (json.dumps(seqs),))
    if not_open := [seq for seq, phase, _ in rows if phase != "open"]:
        yield ExecuteMany(admission.DEFER, [(json.dumps(not_open),)])
        yield from admission.assign_slots(
            (key for _, phase, key in rows if phase == "limited"), {*not_open}
        )
    return [seq for seq, phase, _ in rows if phase == "open"]


def reset_for_retry(due_now: Mapping[int, bool], error: str) -> OperationSteps[None]:
    """Prepares jobs for another attempt, which needs a new slot. `due_now` maps each sequence
    number to whether that attempt is due immediately."""
    rows = yield Statement(RESET_AFTER_FAILURE, (error, json.dumps([*due_now])))
    yield from job_limits.vacate_slots(dict(rows))
    yield from set_phases_of_due_jobs(
        [seq for seq, limit_key in rows if limit_key and due_now[seq]]
    )


def reset_after_release(seqs: Sequence[int]) -> OperationSteps[None]:
    """Resets jobs that were released and are claimable again. They keep their slots, but as
    unstarted jobs they can now lose them, so `assign_slots` decides again who gets each slot."""
    rows = yield Statement(CLEAR_PROGRESS, (json.dumps(seqs),))
    yield from admission.assign_slots(limit_key for (limit_key,) in rows if limit_key)


def reset_after_delayed_release(seq: int) -> OperationSteps[None]:
    """Resets a job that was released with a delay, and frees its slot."""
    yield from job_limits.vacate_slots(dict((yield Statement(CLEAR_PROGRESS_OF_ONE, (seq,)))))


def reopen_failed_jobs(queue: Queue, seqs: Mapping[str, int]) -> OperationSteps[None]:
    """Reopens failed jobs whose dead letters were redriven (requeued). `seqs` maps their ids to
    their messages' current sequence numbers."""
    if seqs:
        yield ExecuteMany(REOPEN, [(seq, queue.id, queue.name, id_) for id_, seq in seqs.items()])
        if queue.is_strict_fifo:
            yield from job_limits.check_no_limited_jobs(queue)
        yield from set_phases_of_due_jobs([*seqs.values()])
        # Failure handlers have counted these jobs as ended, and must now wait for them again.
        handlers = yield from _lock_followers(seqs, _FAILURE_HANDLERS)
        yield from _count_down({each.ref.seq: -len(each.predecessor_ids) for each in handlers})


def keep_arguments_match_value(job_count: int) -> OperationSteps[int]:
    """Returns the value to compare the `keep_arguments` column with when this many jobs end: 1
    normally, or -1, which matches no job, if disk space is low."""
    return 1 if (yield HasDiskSpace(_LOW_SPACE_BYTES + job_count * MAX_ARGUMENT_BYTES)) else -1


def end_jobs_and_update_followers(
    seqs: Sequence[int],
    ending: Ending,
    error: str,
    reports: Mapping[int, AttemptReport] | None = None,
    results: Mapping[int, str] | None = None,
    depth: int = 0,
) -> OperationSteps[CanceledMessagesByQueue]:
    """Ends the jobs, unless they have already finished, and starts or cancels their followers.
    Returns the messages of the other jobs that this cancels.

    `reports` and `results` are keyed by sequence number. `depth` counts the recursive calls through
    `cancel_children`.
    """
    ended = yield from _mark_ended(seqs, ending, error, reports, results)
    followed_ids = [job.job_id for job in ended if job.followed]
    canceled: CanceledMessagesByQueue = {}
    # If the jobs completed, their followers no longer wait for them. Otherwise the followers are
    # canceled, except for failure handlers.
    if followed_ids and (yield IN_APP_TRANSACTION):
        yield from follow_ups.record("followers", followed_ids)
    elif ending == "completed":
        canceled = yield from _unblock(followed_ids, _BOTH_KINDS)
    else:
        canceled = yield from _cancel_followers(
            {id_: _cancel_reason(ending, id_) for id_ in followed_ids}
        )
    if ending == "canceled" and (parents := [job.job_id for job in ended if job.parked_in]):
        _merge_into(canceled, (yield from cancel_children(parents, depth)))
    # Freeing a slot locks its limit key until the commit, which holds up all other jobs with that
    # key. So the slots are freed last. An enqueue also locks limit keys last.
    limit_keys = {job.seq: job.limit_key for job in ended}
    # A job that was canceled while running keeps its slot until its worker has stopped it.
    if any(job.lease_until for job in ended):
        limit_keys = yield from job_limits.put_running_jobs_on_hold(limit_keys)
    yield from job_limits.vacate_slots(limit_keys)
    return canceled


def cancel_children(
    ids: Collection[str], depth: int = 0
) -> OperationSteps[CanceledMessagesByQueue]:
    """For each of these jobs that is canceled, cancels its children (the jobs that it enqueued and
    waits for) and their descendants. Returns the messages of the jobs that this cancels. After
    `_MAX_DEPTH` generations, it leaves the rest to a follow-up."""
    if depth == _MAX_DEPTH or (yield IN_APP_TRANSACTION):
        yield from follow_ups.record("waits", ids)
        return {}
    children = yield from waits.lock_children_of_canceled(ids)
    seqs = [ref.seq for refs in children.values() for ref in refs]
    descendants = yield from end_jobs_and_update_followers(
        seqs, "canceled", "its parent was canceled", depth=depth + 1
    )
    return _merge_into(children, descendants)


def resume_parked_jobs(ids: Collection[str]) -> OperationSteps[bool]:
    """Resumes each of these jobs that is parked (paused) for a signal that has arrived, or for
    children that have all ended. Returns whether any job was resumed."""
    if seqs := (yield from waits.lock_resumable(ids)):
        yield from _start(dict.fromkeys(seqs, "blocked"))
    return bool(seqs)


def _cancel_reason(ending: str, predecessor_id: str) -> str:
    """Returns the error for a follower that is canceled because its predecessor did not
    complete."""
    outcome = "has failed" if ending == "failed" else "was canceled"
    return f"it comes after job {predecessor_id}, which {outcome}"


def _cancel_followers(reasons: Mapping[str, str]) -> OperationSteps[CanceledMessagesByQueue]:
    """Cancels all direct and indirect followers of jobs that have just failed or were canceled, and
    returns their messages. `reasons` maps each job's id to the error for its followers.

    Failure handlers are not canceled with them; those that no longer wait are started.
    """
    canceled: CanceledMessagesByQueue = defaultdict(list)
    ended_ids, depth = [*reasons], 0
    # Each round cancels one level of followers, and replaces `reasons` with those for the next
    # level.
    while followers := (yield from _lock_followers(reasons, _ORDINARY)):
        for follower in followers:
            canceled[follower.queue_id].append(follower.ref)
        reasons = yield from _cancel(
            {each.ref.seq: reasons[each.predecessor_ids[0]] for each in followers}
        )
        ended_ids += reasons
        depth += 1
        if reasons and depth == _MAX_DEPTH:
            # The chain is long, so let the next round cancel all remaining levels at once.
            reasons = yield from _with_descendants(reasons)
    return _merge_into(canceled, (yield from _unblock(ended_ids, _FAILURE_HANDLERS)))


def _cancel(reasons: Mapping[int, str]) -> OperationSteps[dict[str, str]]:
    """Cancels waiting jobs; `reasons` maps their sequence numbers to their errors. Returns the
    errors of those that have followers, by job id, as `_cancel_followers` takes them."""
    by_reason: dict[str, list[int]] = defaultdict(list)
    for seq, reason in reasons.items():
        by_reason[reason].append(seq)
    # `_mark_ended` takes a single error. So end all the jobs with the first reason, and then
    # correct the error of the jobs that have another reason.
    first_reason, *other_reasons = by_reason
    ended = yield from _mark_ended([*reasons], "canceled", first_reason)
    if other_reasons:
        yield ExecuteMany(
            SET_ERROR, [(reason, json.dumps(by_reason[reason])) for reason in other_reasons]
        )
    return {job.job_id: reasons[job.seq] for job in ended if job.followed}


def _merge_into(
    canceled: CanceledMessagesByQueue, extra: CanceledMessagesByQueue
) -> CanceledMessagesByQueue:
    """Adds the `extra` messages to `canceled`, in place, and returns `canceled`."""
    for queue_id, refs in extra.items():
        canceled.setdefault(queue_id, []).extend(refs)
    return canceled


def update_dependents(ids: Collection[str]) -> OperationSteps[CanceledMessagesByQueue]:
    """Calls `recount_predecessors` for the followers of jobs that have ended or were redriven. Returns the
    messages of the jobs that this cancels."""
    rows = (yield Statement(SELECT_FOLLOWERS, (json.dumps([*ids]), *_BOTH_KINDS))) if ids else []
    canceled, skipped = yield from recount_predecessors([*{seq for seq, _ in rows}])
    yield from follow_ups.record_retry("followers", (id_ for seq, id_ in rows if seq in skipped))
    return canceled


def recount_predecessors(
    seqs: Sequence[int],
) -> OperationSteps[tuple[CanceledMessagesByQueue, set[int]]]:
    """Recomputes `waiting_for` from the current phases of each job's predecessors, and starts or
    cancels the job accordingly.

    Returns the messages of the canceled jobs, and the sequence numbers of the jobs that were
    skipped because another transaction has locked them.
    """
    waiting = (yield Statement(SELECT_WAITING, (json.dumps(seqs),))) if seqs else []
    if not waiting:
        return {}, set()
    rows = yield Statement(LOCK_MESSAGES, (json.dumps([seq for (seq,) in waiting]),))
    # Keyed by sequence number.
    messages = {ref[0]: (queue_id, MessageRef(*ref)) for queue_id, *ref in rows}
    predecessor_states = yield Statement(SELECT_PREDECESSOR_STATES, (json.dumps([*messages]),))
    # A job with a failed or canceled predecessor (`bad_predecessor` is "<phase> <id>") is canceled.
    # The other jobs subtract their newly ended predecessors from `waiting_for`.
    to_cancel = {
        seq: _cancel_reason(*bad_predecessor.split(" ", 1))
        for seq, _, bad_predecessor in predecessor_states
        if bad_predecessor
    }
    updated_jobs = yield from _count_down(
        {
            seq: ended_count
            for seq, ended_count, bad_predecessor in predecessor_states
            if ended_count and not bad_predecessor
        }
    )
    # The followers of the canceled jobs are canceled in turn.
    follower_reasons = (yield from _cancel(to_cancel)) if to_cancel else {}
    canceled: CanceledMessagesByQueue = defaultdict(list)
    for queue_id, ref in map(messages.__getitem__, to_cancel):
        canceled[queue_id].append(ref)
    if (yield IN_APP_TRANSACTION):
        yield from follow_ups.record("followers", follower_reasons)
    else:
        _merge_into(canceled, (yield from _cancel_followers(follower_reasons)))
    _merge_into(canceled, (yield from _start_unblocked(updated_jobs)))
    return canceled, {seq for (seq,) in waiting} - messages.keys()


def cancel_unneeded_failure_handlers(
    handlers: Sequence[int],
) -> OperationSteps[CanceledMessagesByQueue]:
    """Cancels each of these failure handlers that has no failed predecessor, and returns the
    messages of the canceled jobs. All their predecessors must have ended."""
    rows = (yield Statement(SELECT_UNNEEDED_HANDLERS, (json.dumps(handlers),))) if handlers else []
    if not (seqs := [seq for (seq,) in rows]):
        return {}
    messages = yield Statement(LOCK_MESSAGES, (json.dumps(seqs),))
    canceled = yield from end_jobs_and_update_followers(seqs, "canceled", HANDLER_NOT_NEEDED_ERROR)
    for queue_id, *ref in messages:
        canceled.setdefault(queue_id, []).append(MessageRef(*ref))
    return canceled


def _with_descendants(reasons: Mapping[str, str]) -> OperationSteps[dict[str, str]]:
    """Returns `reasons` extended by all direct and indirect followers, each with the reason that it
    inherits. The search runs in Python, because Turso has no recursive queries."""
    rows = yield Statement(SELECT_WORKFLOWS, (json.dumps([*reasons]),))
    workflows = json.dumps([workflow for (workflow,) in rows])
    followers: dict[str, list[str]] = defaultdict(list)
    for after_id, job_id in (yield Statement(SELECT_PENDING_DEPENDENCIES, (workflows,))):
        followers[after_id].append(job_id)
    all_reasons, pending = {**reasons}, [*reasons]
    while pending:
        id_ = pending.pop()
        for follower in followers.pop(id_, ()):
            all_reasons.setdefault(follower, all_reasons[id_])
            pending.append(follower)
    return all_reasons


def _mark_ended(
    seqs: Sequence[int],
    ending: Ending,
    error: str,
    reports: Mapping[int, AttemptReport] | None = None,
    results: Mapping[int, str] | None = None,
) -> OperationSteps[list[_EndedJob]]:
    """Writes the end of these jobs, and returns the jobs that were still unfinished. It notifies
    the applications and parent jobs that wait for these jobs, and the workers that are running
    canceled ones. It does not handle followers or slots."""
    if not seqs:
        return []
    now: int = yield GET_TIME
    keep_flag = yield from keep_arguments_match_value(len(seqs))
    flags = int(ending == "canceled"), int(ending != "completed"), keep_flag
    reports, results = reports or {}, results or {}
    batch_size = _MAX_JOBS_PER_JSON if reports or results else len(seqs)
    statements = []
    for start in range(0, len(seqs), batch_size):
        batch = seqs[start : start + batch_size]
        timings = {
            seq: failure_history.attempt_summary_values(reports[seq])
            for seq in batch
            if seq in reports
        }
        batch_results = {seq: results[seq] for seq in batch if seq in results}
        json_parameters = [
            msgspec.json.encode(each).decode() for each in (batch_results, timings, batch)
        ]
        statements.append(Statement(END_JOBS, (ending, error, now, now, *flags, *json_parameters)))
    row_lists = [(yield statements[0])] if len(statements) == 1 else (yield tuple(statements))
    ended = [_EndedJob(*row) for row in sorted(chain.from_iterable(row_lists))]
    for job in ended:
        yield job_ended_signal(job.job_id)
        if job.lease_until:
            yield running_job_canceled_signal(job.queue_name)
            # Keep the canceled job until the workers' long polls have ended, so that its id is not
            # reused. Until then, they would mistake a new job with that id for the canceled one.
            yield ExecuteMany(EXTEND_RETENTION, [(job.lease_until + MAX_WAIT_MS, job.seq)])
    if awaited_ids := [job.job_id for job in ended if job.awaited]:
        yield from resume_parked_jobs((yield from waits.select_parent_ids(awaited_ids)))
    return ended


def _lock_followers(
    ids: Collection[str], kinds: tuple[int, int]
) -> OperationSteps[list[_Follower]]:
    """Locks and returns the waiting followers of these jobs. `kinds` is `_ORDINARY`,
    `_FAILURE_HANDLERS` or `_BOTH_KINDS`. A follower that another transaction has locked is left to
    a follow-up."""
    if not ids:
        return []
    predecessors: dict[int, list[str]] = defaultdict(list)
    for seq, id_ in (yield Statement(SELECT_FOLLOWERS, (json.dumps([*ids]), *kinds))):
        predecessors[seq].append(id_)
    if not predecessors:
        return []
    rows = yield Statement(LOCK_MESSAGES, (json.dumps([*predecessors]),))
    followers = [
        _Follower(queue_id, MessageRef(*ref), predecessors.pop(ref[0])) for queue_id, *ref in rows
    ]
    # The followers that could be locked were popped above, so only the skipped ones remain.
    yield from follow_ups.record("followers", chain.from_iterable(predecessors.values()))
    return followers


def _count_down(amounts: Mapping[int, int]) -> OperationSteps[list[Row]]:
    """Subtracts an amount, possibly negative, from each job's `waiting_for`. `amounts` is keyed by
    sequence number. Returns the rows of `SUBTRACT_FROM_WAITING_FOR`."""
    by_amount: dict[int, list[int]] = defaultdict(list)
    for seq, amount in amounts.items():
        by_amount[amount].append(seq)
    rows: list[Row] = []
    for amount, seqs in by_amount.items():
        rows += yield Statement(SUBTRACT_FROM_WAITING_FOR, (amount, json.dumps(seqs)))
    return rows


def _unblock(
    ended_ids: Sequence[str], kinds: tuple[int, int]
) -> OperationSteps[CanceledMessagesByQueue]:
    """Starts the followers that were waiting only for these jobs. Returns the messages of the jobs
    that this cancels; see `_start_unblocked`."""
    followers = yield from _lock_followers(ended_ids, kinds)
    updated_jobs = yield from _count_down(
        {each.ref.seq: len(each.predecessor_ids) for each in followers}
    )
    return (yield from _start_unblocked(updated_jobs))


def _start_unblocked(updated_jobs: Sequence[Row]) -> OperationSteps[CanceledMessagesByQueue]:
    """Takes rows of `SUBTRACT_FROM_WAITING_FOR`, and starts the jobs whose `waiting_for` has reached 0. A failure
    handler that is not needed is canceled instead; returns the messages of the canceled jobs."""
    unblocked = [row for row in updated_jobs if not row[1]]  # `row[1]` is `waiting_for`
    canceled = yield from cancel_unneeded_failure_handlers(
        [seq for seq, _, _, if_failed in unblocked if if_failed]
    )
    canceled_seqs = {ref.seq for refs in canceled.values() for ref in refs}
    if phases := {seq: phase for seq, _, phase, _ in unblocked if seq not in canceled_seqs}:
        yield from _start(phases)
    return canceled


def _start(phases: Mapping[int, str]) -> OperationSteps[None]:
    """Makes unblocked jobs claimable, unless they need a slot first. `phases` has their current
    phases by sequence number. A job that is not "blocked" is still scheduled for later, so only its
    age is restarted."""
    now: int = yield GET_TIME
    rows = yield Statement(RESTART_AGE, (now, now, now, json.dumps([*phases])))
    if expiry_times := [expires_at for (expires_at,) in rows if expires_at]:
        yield WorkDue(TTL_EXPIRY_DUE, min(expiry_times))
    if ready := (
        yield from set_phases_of_due_jobs([seq for seq in phases if phases[seq] == "blocked"])
    ):
        rows = yield Statement(ACTIVATE, (json.dumps(ready),))
        for queue_id, number in Counter(queue_id for queue_id, head in rows if head).items():
            yield MessagesReady(queue_id, number)
