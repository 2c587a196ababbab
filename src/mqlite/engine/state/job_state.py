"""Updates a job in the same transaction as its message, and starts or cancels its *followers*, the
jobs that come after it.

A job's `phase` is "open", "blocked" (by other jobs or a wait), "limited" (it needs a slot) or one
of `ENDINGS`. With concurrent writers, only a transaction that has locked the job's message may
change it. A *failure handler* (`if_failed`) is a follower that runs only if a predecessor failed.

A job is finished if it has a `forget_at`. Its sequence number can then still reappear as a plain
message, if a receive-and-delete is undone.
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
from mqlite.engine.state.fifo import REF, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    EXPIRY_DUE,
    IN_CALLER,
    NOW,
    Due,
    HasSpace,
    Many,
    Ready,
    Row,
    Signal,
    Statement,
    Steps,
)
from mqlite.types.activity import AttemptReport
from mqlite.types.jobs import MAX_ARGUMENT_BYTES, NOT_NEEDED
from mqlite.types.limits import MAX_WAIT_MS

_MAX_DEPTH: Final = 16
"""A cancellation follows this many levels of followers one by one. Beyond that, reading the whole
workflow is cheaper."""
_KEYED_ROWS: Final = 48
"""The most jobs whose results and reports share a JSON parameter. SQLite searches it linearly for
each row."""
_SPARE_BYTES: Final = 16 * 1024 * 1024
"""With less free disk space than this, ending jobs drop their arguments, so that they free
space."""

Ending = Literal["completed", "failed", "canceled"]
ENDINGS: Final = get_args(Ending)
RefsByQueue = dict[int, list[MessageRef]]

_ORDINARY, _FAILURE_HANDLERS, _BOTH_KINDS = (0, 0), (1, 1), (0, 1)
"""Kinds of followers, as ranges of the `if_failed` column."""

PHASE: Final = """(
    SELECT j.phase FROM mqlite_jobs AS j WHERE j.seq = mqlite_messages.seq AND j.forget_at = 0)"""
"""SQL for the phase of a message's unfinished job. A blocked or limited job's message is deferred,
unless the job is a standby; see `admission`."""
_THESE: Final = "seq IN (SELECT value FROM json_each(?))"
_OF_MESSAGE: Final = "(SELECT m.{} FROM mqlite_messages AS m WHERE m.seq = mqlite_jobs.seq)"
ARGUMENTS: Final = f"""(
    SELECT substr({content.BODY}, 1, {MAX_ARGUMENT_BYTES + 1})
      FROM mqlite_messages AS b WHERE b.seq = {{}}.seq)"""
"""SQL for the beginning of a job's body; format it with the job's table alias. The extra byte
reveals whether the body was cut."""
DECIDE: Final = Sql.write(f"""
    UPDATE mqlite_jobs
       SET phase = CASE WHEN waiting_for > 0 THEN 'blocked'
                        WHEN limit_key <> '' THEN 'limited' ELSE 'open' END
     WHERE {_THESE} RETURNING seq, phase, limit_key
""")
ACTIVATE: Final = Sql.write(f"""
    UPDATE mqlite_messages SET state = 'active' WHERE {_THESE} AND state = 'deferred'
    RETURNING queue_id, head
""")
RETRY: Final = Sql.write(
    f"""
    UPDATE mqlite_jobs SET progress = 0, note = '', error = ? WHERE {_THESE} RETURNING seq, limit_key
    """,
    diagnostics=True,
)
CLEAR_PROGRESS: Final = Sql.write(
    f"UPDATE mqlite_jobs SET progress = 0, note = '' WHERE {_THESE} RETURNING limit_key"
)
POSTPONE: Final = Sql.write(
    "UPDATE mqlite_jobs SET progress = 0, note = '' WHERE seq = ? RETURNING seq, limit_key"
)
REOPEN: Final = Sql.write("""
    UPDATE mqlite_jobs
       SET seq = ?1, queue_id = ?2, queue_name = ?3, finished_at = 0, forget_at = 0, progress = 0,
           note = '', error = '', arguments = NULL,
           debounce_key = CASE WHEN queue_id = ?2 THEN debounce_key ELSE '' END
     WHERE job_id = ?4
""")
KEEP_ATTEMPTS: Final = Sql.write("UPDATE mqlite_jobs SET attempts = ?, arguments = ? WHERE seq = ?")
"""Copies the delivery count and arguments to a job whose message is deleted before `END` runs."""
_KEYED: Final = """json_extract(?, '$."' || seq || '"')"""


def set_ended(
    phase: str,
    error: str,
    now: str,
    canceled: str,
    failed: str,
    keeps: str,
    result: str,
    timing: str,
) -> str:
    """Returns the SQL assignments that end a job; each argument is an SQL expression. `failed` is 1
    for a canceled job too, and `keeps` is the result of `keeps_arguments`."""
    return f"""phase = {phase}, error = {error}, finished_at = {now}, forget_at = {now} + retain_ms,
           unique_key = '', awaited = awaited + min(awaited, 1), waiting_for = 0,
           attempts = coalesce({_OF_MESSAGE.format("delivery_count")}, attempts),
           lease_until = CASE WHEN {canceled} = 1
                              THEN coalesce({_OF_MESSAGE.format("locked_until")}, 0) ELSE 0 END,
           former_key = CASE WHEN {failed} = 1 THEN unique_key ELSE '' END,
           arguments = CASE WHEN keep_arguments = {keeps}
                            THEN coalesce({ARGUMENTS.format("mqlite_jobs")}, arguments) END,
           result = coalesce({result}, result), last_attempt = {timing}"""


END: Final = Sql.write(
    f"""
    UPDATE mqlite_jobs SET {set_ended("?", "?", "?", "?", "?", "?", f"CAST({_KEYED} AS BLOB)", _KEYED)}
     WHERE {_THESE} AND forget_at = 0
    RETURNING seq, job_id, queue_name, limit_key, followed, lease_until, parked_in, awaited
    """,
    diagnostics=True,
)
SET_ERROR: Final = Sql.write(f"UPDATE mqlite_jobs SET error = ? WHERE {_THESE}", diagnostics=True)
KEEP_UNTIL: Final = Sql.write("UPDATE mqlite_jobs SET forget_at = max(forget_at, ?) WHERE seq = ?")
SELECT_FOLLOWERS: Final = Sql.no_lock("""
    SELECT j.seq, d.after_id FROM mqlite_dependencies AS d CROSS JOIN mqlite_jobs AS j ON j.job_id = d.job_id
     WHERE d.after_id IN (SELECT value FROM json_each(?)) AND j.waiting_for > 0
       AND j.if_failed BETWEEN ? AND ?
""")
SELECT_UNNEEDED: Final = Sql.no_lock(f"""
    SELECT seq FROM mqlite_jobs WHERE {_THESE} AND (
        SELECT a.seq FROM mqlite_dependencies AS d CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
         WHERE d.job_id = mqlite_jobs.job_id AND a.phase || '' = 'failed' LIMIT 1) IS NULL
""")
"""The `|| ''` keeps the planner from reading all failed jobs."""
SELECT_WORKFLOWS: Final = Sql.no_lock(
    "SELECT DISTINCT workflow FROM mqlite_jobs WHERE job_id IN (SELECT value FROM json_each(?))"
)
SELECT_WAITS_OF_WORKFLOWS: Final = Sql.no_lock("""
    SELECT d.after_id, d.job_id FROM mqlite_jobs AS j
     CROSS JOIN mqlite_dependencies AS d ON d.job_id = j.job_id
     WHERE j.workflow IN (SELECT value FROM json_each(?))
       AND j.followed + j.step > 0 AND j.waiting_for > 0 AND j.if_failed = 0
""")
SELECT_MESSAGES: Final = Sql.skip_locked(
    f"SELECT queue_id, {REF} FROM mqlite_messages WHERE {_THESE} ORDER BY seq"
)
_BEFORE: Final = """
      FROM mqlite_dependencies AS d CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
     WHERE d.job_id = mqlite_jobs.job_id
"""
SELECT_PROGRESS: Final = Sql.no_lock(f"""
    SELECT seq, waiting_for - (SELECT count(*) {_BEFORE} AND a.forget_at + 0 = 0),
           CASE WHEN if_failed = 0 THEN (
                SELECT a.phase || ' ' || a.job_id {_BEFORE} AND a.phase || '' IN ('failed', 'canceled')
                 ORDER BY d.place LIMIT 1) END
      FROM mqlite_jobs WHERE {_THESE} AND waiting_for > 0
""")
"""Selects, for each waiting job, how many predecessors have ended but are still counted in
`waiting_for`, and the first predecessor that failed or was canceled."""
SELECT_WAITING: Final = Sql.no_lock(
    f"SELECT seq FROM mqlite_jobs WHERE {_THESE} AND waiting_for > 0"
)
COUNT_DOWN: Final = Sql.write(f"""
    UPDATE mqlite_jobs SET waiting_for = waiting_for - ? WHERE {_THESE}
    RETURNING seq, waiting_for, phase, if_failed
""")
RESTART_AGE: Final = Sql.write(f"""
    UPDATE mqlite_messages
       SET enqueued_at = ?, sort_at = max(sort_at, ?),
           expires_at = CASE WHEN ttl_ms > 0 THEN max(visible_at, ?) + ttl_ms ELSE 0 END
     WHERE {_THESE} RETURNING expires_at
""")
"""When a job is unblocked, its message's age, position in the queue and time to live start anew."""


class _Ended(NamedTuple):
    seq: int
    job_id: str
    queue_name: str
    limit_key: str
    followed: int
    lease_until: int
    parked_in: int
    awaited: int


class _Follower(NamedTuple):
    """A waiting job whose message we have locked. `after` has the ids of its predecessors among the
    jobs being processed."""

    queue_id: int
    ref: MessageRef
    after: list[str]


def end_of(job_id: str) -> Signal:
    """Returns the signal that is sent when this job ends."""
    return Signal.of(f"job {job_id}")


def interruption_in(queue_name: str) -> Signal:
    """Returns the signal that notifies a queue's workers that a running job was canceled."""
    return Signal.of(f"queue {queue_name}", rare=True)


def fall_due(seqs: Sequence[int]) -> Steps[list[int]]:
    """Handles jobs that have become due. It defers those that must wait for other jobs or for a
    slot, and returns the rest."""
    if not seqs:
        return []
    rows = yield Statement(DECIDE, (json.dumps(seqs),))
    if held := [seq for seq, phase, _ in rows if phase != "open"]:
        yield Many(admission.SET_ASIDE, [(json.dumps(held),)])
        yield from admission.admit((key for _, phase, key in rows if phase == "limited"), {*held})
    return [seq for seq, phase, _ in rows if phase == "open"]


def retry(due_now: Mapping[int, bool], error: str) -> Steps[None]:
    """Prepares jobs for another attempt, which needs a new slot. `due_now` maps each sequence
    number to whether that attempt is due immediately."""
    rows = yield Statement(RETRY, (error, json.dumps([*due_now])))
    yield from job_limits.vacate(dict(rows))
    yield from fall_due([seq for seq, key in rows if key and due_now[seq]])


def release(seqs: Sequence[int]) -> Steps[None]:
    """Resets jobs that were released and are claimable again. They keep their slots, but other jobs
    may now displace them."""
    rows = yield Statement(CLEAR_PROGRESS, (json.dumps(seqs),))
    yield from admission.admit(key for (key,) in rows if key)


def postpone(seq: int) -> Steps[None]:
    """Resets a job that was released with a delay, and frees its slot."""
    yield from job_limits.vacate(dict((yield Statement(POSTPONE, (seq,)))))


def reopen(queue: Queue, seqs: Mapping[str, int]) -> Steps[None]:
    """Reopens failed jobs whose dead letters were redriven. `seqs` maps their ids to their
    messages' current sequence numbers."""
    if seqs:
        yield Many(REOPEN, [(seq, queue.id, queue.name, id_) for id_, seq in seqs.items()])
        if queue.strict:
            yield from job_limits.check_none(queue)
        yield from fall_due([*seqs.values()])
        handlers = yield from _followers(seqs, _FAILURE_HANDLERS)
        yield from _count_down({each.ref.seq: -len(each.after) for each in handlers})


def keeps_arguments(jobs: int) -> Steps[int]:
    """Returns the value to compare the `keep_arguments` column with when this many jobs end: 1
    normally, or -1, which matches no job, if disk space is low."""
    return 1 if (yield HasSpace(_SPARE_BYTES + jobs * MAX_ARGUMENT_BYTES)) else -1


def end(
    seqs: Sequence[int],
    ending: Ending,
    error: str,
    reports: Mapping[int, AttemptReport] | None = None,
    results: Mapping[int, str] | None = None,
    depth: int = 0,
) -> Steps[RefsByQueue]:
    """Ends the jobs that are still unfinished, and starts or cancels their followers. Returns the
    messages of the jobs that this cancels, by queue id; the caller must remove them."""
    ended = yield from _record(seqs, ending, error, reports, results)
    followed = [job.job_id for job in ended if job.followed]
    canceled: RefsByQueue = {}
    if followed and (yield IN_CALLER):
        yield from follow_ups.record("followers", followed)
    elif ending == "completed":
        canceled = yield from _unblock(followed, _BOTH_KINDS)
    else:
        canceled = yield from _cancel_followers({id_: _reason(ending, id_) for id_ in followed})
    if ending == "canceled" and (parents := [job.job_id for job in ended if job.parked_in]):
        _merged(canceled, (yield from cancel_children(parents, depth)))
    # Limit keys are locked last, as in an enqueue, because other jobs of the key wait from here
    # until the commit.
    keys = {job.seq: job.limit_key for job in ended}
    if any(job.lease_until for job in ended):
        keys = yield from job_limits.hold(keys)
    yield from job_limits.vacate(keys)
    return canceled


def cancel_children(ids: Collection[str], depth: int = 0) -> Steps[RefsByQueue]:
    """Cancels the children of those jobs that are canceled. Returns the messages to remove, as
    `end` does."""
    if depth == _MAX_DEPTH or (yield IN_CALLER):
        yield from follow_ups.record("waits", ids)
        return {}
    children = yield from waits.abandoned_children(ids)
    seqs = [ref.seq for refs in children.values() for ref in refs]
    more = yield from end(seqs, "canceled", "its parent was canceled", depth=depth + 1)
    return _merged(children, more)


def wake(ids: Collection[str]) -> Steps[bool]:
    """Resumes those of the jobs that are parked in a wait that is over. Returns whether there were
    any."""
    if seqs := (yield from waits.take_woken(ids)):
        yield from _start(dict.fromkeys(seqs, "blocked"))
    return bool(seqs)


def _reason(ending: str, cause: str) -> str:
    how = "has failed" if ending == "failed" else "was canceled"
    return f"it comes after job {cause}, which {how}"


def _cancel_followers(reasons: Mapping[str, str]) -> Steps[RefsByQueue]:
    """Cancels all direct and indirect followers of jobs that have just failed or were canceled.
    `reasons` maps each job's id to the error for its followers.

    It also starts the failure handlers that this unblocks. Returns the messages to remove, as `end`
    does.
    """
    canceled: RefsByQueue = defaultdict(list)
    over, depth = [*reasons], 0
    while followers := (yield from _followers(reasons, _ORDINARY)):
        for follower in followers:
            canceled[follower.queue_id].append(follower.ref)
        reasons = yield from _cancel({each.ref.seq: reasons[each.after[0]] for each in followers})
        over += reasons
        depth += 1
        if reasons and depth == _MAX_DEPTH:
            reasons = yield from _with_descendants(reasons)
    return _merged(canceled, (yield from _unblock(over, _FAILURE_HANDLERS)))


def _cancel(reasons: Mapping[int, str]) -> Steps[dict[str, str]]:
    """Cancels waiting jobs, given their reasons by sequence number. Returns the reasons of those
    that have followers, by job id."""
    by_reason: dict[str, list[int]] = defaultdict(list)
    for seq, reason in reasons.items():
        by_reason[reason].append(seq)
    first, *others = by_reason
    ended = yield from _record([*reasons], "canceled", first)
    if others:
        yield Many(SET_ERROR, [(reason, json.dumps(by_reason[reason])) for reason in others])
    return {job.job_id: reasons[job.seq] for job in ended if job.followed}


def _merged(canceled: RefsByQueue, more: RefsByQueue) -> RefsByQueue:
    for queue_id, refs in more.items():
        canceled.setdefault(queue_id, []).extend(refs)
    return canceled


def update_followers(ids: Collection[str]) -> Steps[RefsByQueue]:
    """Recounts the followers of jobs that have ended or were redriven. Returns the messages to
    remove, as `end` does."""
    rows = (yield Statement(SELECT_FOLLOWERS, (json.dumps([*ids]), *_BOTH_KINDS))) if ids else []
    canceled, skipped = yield from recount([*{seq for seq, _ in rows}])
    yield from follow_ups.retry("followers", (id_ for seq, id_ in rows if seq in skipped))
    return canceled


def recount(seqs: Sequence[int]) -> Steps[tuple[RefsByQueue, set[int]]]:
    """Starts or cancels these jobs, according to the current states of their predecessors. Returns
    the messages to remove, as `end` does, and the jobs that were skipped because another
    transaction has locked them."""
    waiting = (yield Statement(SELECT_WAITING, (json.dumps(seqs),))) if seqs else []
    if not waiting:
        return {}, set()
    rows = yield Statement(SELECT_MESSAGES, (json.dumps([seq for (seq,) in waiting]),))
    messages = {row[1]: (row[0], MessageRef(*row[1:])) for row in rows}
    progress = yield Statement(SELECT_PROGRESS, (json.dumps([*messages]),))
    to_cancel = {seq: _reason(*cause.split(" ", 1)) for seq, _, cause in progress if cause}
    counted = yield from _count_down({seq: n for seq, n, cause in progress if n and not cause})
    reasons = (yield from _cancel(to_cancel)) if to_cancel else {}
    canceled: RefsByQueue = defaultdict(list)
    for queue_id, ref in map(messages.__getitem__, to_cancel):
        canceled[queue_id].append(ref)
    if (yield IN_CALLER):
        yield from follow_ups.record("followers", reasons)
    else:
        _merged(canceled, (yield from _cancel_followers(reasons)))
    _merged(canceled, (yield from _start_free(counted)))
    return canceled, {seq for (seq,) in waiting} - messages.keys()


def cancel_unneeded(handlers: Sequence[int]) -> Steps[RefsByQueue]:
    """Takes failure handlers whose predecessors have all ended, and cancels those for which none
    failed. Returns the messages to remove, as `end` does."""
    rows = (yield Statement(SELECT_UNNEEDED, (json.dumps(handlers),))) if handlers else []
    if not (seqs := [seq for (seq,) in rows]):
        return {}
    messages = yield Statement(SELECT_MESSAGES, (json.dumps(seqs),))
    canceled = yield from end(seqs, "canceled", NOT_NEEDED)
    for queue_id, *ref in messages:
        canceled.setdefault(queue_id, []).append(MessageRef(*ref))
    return canceled


def _with_descendants(reasons: Mapping[str, str]) -> Steps[dict[str, str]]:
    """Returns `reasons` extended by all direct and indirect followers, each with the reason that it
    inherits. The search runs in Python, because Turso has no recursive queries."""
    rows = yield Statement(SELECT_WORKFLOWS, (json.dumps([*reasons]),))
    workflows = json.dumps([workflow for (workflow,) in rows])
    followers: dict[str, list[str]] = defaultdict(list)
    for after_id, job_id in (yield Statement(SELECT_WAITS_OF_WORKFLOWS, (workflows,))):
        followers[after_id].append(job_id)
    found, pending = {**reasons}, [*reasons]
    while pending:
        id_ = pending.pop()
        for follower in followers.pop(id_, ()):
            found.setdefault(follower, found[id_])
            pending.append(follower)
    return found


def _record(
    seqs: Sequence[int],
    ending: Ending,
    error: str,
    reports: Mapping[int, AttemptReport] | None = None,
    results: Mapping[int, str] | None = None,
) -> Steps[list[_Ended]]:
    if not seqs:
        return []
    now: int = yield NOW
    keeps = yield from keeps_arguments(len(seqs))
    flags = int(ending == "canceled"), int(ending != "completed"), keeps
    reports, results = reports or {}, results or {}
    size = _KEYED_ROWS if reports or results else len(seqs)
    statements = []
    for at in range(0, len(seqs), size):
        some = seqs[at : at + size]
        timings = {seq: failure_history.timing(reports[seq]) for seq in some if seq in reports}
        kept = {seq: results[seq] for seq in some if seq in results}
        keyed = [msgspec.json.encode(each).decode() for each in (kept, timings, some)]
        statements.append(Statement(END, (ending, error, now, now, *flags, *keyed)))
    found = [(yield statements[0])] if len(statements) == 1 else (yield tuple(statements))
    ended = [_Ended(*row) for row in sorted(chain.from_iterable(found))]
    for job in ended:
        yield end_of(job.job_id)
        if job.lease_until:
            yield interruption_in(job.queue_name)
            # Keep the canceled job until the workers' long polls have ended. Until then, they would
            # mistake a new job with the same id for the canceled one.
            yield Many(KEEP_UNTIL, [(job.lease_until + MAX_WAIT_MS, job.seq)])
    if awaited := [job.job_id for job in ended if job.awaited]:
        yield from wake((yield from waits.parents_of(awaited)))
    return ended


def _followers(ids: Collection[str], kinds: tuple[int, int]) -> Steps[list[_Follower]]:
    """Locks and returns the jobs that wait for these jobs. Those that another transaction has
    locked are left to a follow-up."""
    if not ids:
        return []
    after: dict[int, list[str]] = defaultdict(list)
    for seq, id_ in (yield Statement(SELECT_FOLLOWERS, (json.dumps([*ids]), *kinds))):
        after[seq].append(id_)
    if not after:
        return []
    rows = yield Statement(SELECT_MESSAGES, (json.dumps([*after]),))
    found = [_Follower(queue_id, MessageRef(*ref), after.pop(ref[0])) for queue_id, *ref in rows]
    yield from follow_ups.record("followers", chain.from_iterable(after.values()))
    return found


def _count_down(numbers: Mapping[int, int]) -> Steps[list[Row]]:
    """Subtracts from each job's `waiting_for` the number given for it, which may be negative."""
    by_number: dict[int, list[int]] = defaultdict(list)
    for seq, number in numbers.items():
        by_number[number].append(seq)
    rows: list[Row] = []
    for number, seqs in by_number.items():
        rows += yield Statement(COUNT_DOWN, (number, json.dumps(seqs)))
    return rows


def _unblock(ended: Sequence[str], kinds: tuple[int, int]) -> Steps[RefsByQueue]:
    """Starts the followers that were waiting only for these jobs. Returns the messages to remove,
    as `end` does."""
    followers = yield from _followers(ended, kinds)
    counted = yield from _count_down({each.ref.seq: len(each.after) for each in followers})
    return (yield from _start_free(counted))


def _start_free(counted: Sequence[Row]) -> Steps[RefsByQueue]:
    """Starts those jobs in the rows from `_count_down` that no longer wait. Returns the messages to
    remove, as `end` does."""
    free = [row for row in counted if not row[1]]
    canceled = yield from cancel_unneeded([seq for seq, _, _, if_failed in free if if_failed])
    gone = {ref.seq for refs in canceled.values() for ref in refs}
    if phases := {seq: phase for seq, _, phase, _ in free if seq not in gone}:
        yield from _start(phases)
    return canceled


def _start(phases: Mapping[int, str]) -> Steps[None]:
    now: int = yield NOW
    rows = yield Statement(RESTART_AGE, (now, now, now, json.dumps([*phases])))
    if ends := [expires_at for (expires_at,) in rows if expires_at]:
        yield Due(EXPIRY_DUE, min(ends))
    if free := (yield from fall_due([seq for seq in phases if phases[seq] == "blocked"])):
        rows = yield Statement(ACTIVATE, (json.dumps(free),))
        for queue_id, number in Counter(queue_id for queue_id, head in rows if head).items():
            yield Ready(queue_id, number)
