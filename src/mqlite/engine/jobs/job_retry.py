"""Retries failed jobs, and restores the steps that their failures canceled.

A *step*, or *dependent*, is a job that runs after other jobs, its *predecessors*. When a job fails,
the steps after it are canceled, but their messages are kept; see `state/canceled_steps.py`. A
*failure handler* is a step that instead runs only if a predecessor failed.

To *redrive* a failed job is to make its dead letter active again; a *retry* also restores its
steps. A job's *phase* is its own state, such as "blocked" or "failed". A job and its message share
one sequence number, `seq`.

A generator of type `OperationSteps` (unrelated to the steps above) yields SQL to the store, which runs it
and sends back the rows; see `engine/steps.py`. A `TransactionPlan` yields whole operations instead, each of
which is one transaction. `create_steps()` runs another operation within the current transaction.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import Final

from mqlite.engine import columns
from mqlite.engine.catalog import Queue
from mqlite.engine.jobs import job_enqueueing, job_tracking, parking, unique_jobs
from mqlite.engine.messages import deadletters, dependents
from mqlite.engine.messages.dependents import CanceledDependent, RestoreOutcome
from mqlite.engine.names import check_name
from mqlite.engine.state import (
    canceled_steps,
    fifo,
    follow_up_runner,
    job_state,
    removal,
    superseded,
)
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    SCHEDULED_MESSAGE_DUE,
    CountMessageEvent,
    ExecuteMany,
    GetQueueById,
    OperationSteps,
    Statement,
    TransactionPlan,
    WorkDue,
    operation,
)
from mqlite.errors import InvalidArgument, NotFound
from mqlite.types.jobs import MAX_JOBS_PER_PAGE, Job

_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"

SELECT_JOB: Final = Sql.no_lock("SELECT seq, phase, queue_id FROM mqlite_jobs WHERE job_id = ?")
SELECT_FORMER_KEYS: Final = Sql.no_lock(f"""
    SELECT seq, queue_id, former_key FROM mqlite_jobs
     WHERE {_SEQ_IN_LIST} AND former_key <> '' AND debounce_key = ''
""")
"""Selects the unique keys that these jobs gave up when they ended, except for debounced jobs."""
SELECT_UNIQUE_KEY_HOLDER: Final = Sql.no_lock(
    "SELECT seq FROM mqlite_jobs WHERE queue_id = ?1 AND unique_key = ?2 AND unique_key <> ''"
)
"""Selects the job that holds a unique key now."""
RETAKE_KEYS: Final = Sql.write(
    f"UPDATE mqlite_jobs SET unique_key = former_key WHERE {_SEQ_IN_LIST} AND forget_at + 0 = 0"
)
"""Gives jobs their unique keys back, if they are unfinished again (`forget_at` is 0). The `+ 0`
keeps the planner from choosing a worse index."""
_RESTORED_STATE: Final = "CASE WHEN visible_at > ? THEN 'scheduled' ELSE 'deferred' END"
"""SQL for the state of a restored message, given the current time."""
RESTORE_MESSAGES: Final = Sql.write(f"""
    INSERT INTO mqlite_messages (
        seq, queue_id, state, line, head, sort_at, visible_at, enqueued_at, ttl_ms, expires_at, job_id,
        {columns.SENDER_COLUMN_LIST})
    SELECT seq, ?, {_RESTORED_STATE}, CASE WHEN ? = 1 THEN '' ELSE group_id END,
           CASE WHEN ? = 1 OR group_id IS NOT NULL THEN 0 ELSE 1 END,
           visible_at, visible_at, enqueued_at, ttl_ms, 0,
           (SELECT j.job_id FROM mqlite_jobs AS j WHERE j.seq = f.seq), {columns.SENDER_COLUMN_LIST}
      FROM mqlite_finished AS f WHERE {_SEQ_IN_LIST}
    RETURNING state, visible_at
""")
"""Copies kept messages back into their queue. Parameters: the queue id, the current time, whether
the queue is strict (twice), and the sequence numbers.

`line` names the message's FIFO group; in a *strict* queue, all messages form the group ''. Only a
message with `head = 1` can be claimed. An ungrouped message gets 1. A grouped one gets 0, and
`fifo.correct_heads` then marks the first message of each group.
"""
RESTORE_JOBS: Final = Sql.write(f"""
    UPDATE mqlite_jobs
       SET phase = (SELECT CASE WHEN m.state = 'scheduled' THEN 'open' ELSE 'blocked' END
                      FROM mqlite_messages AS m WHERE m.seq = mqlite_jobs.seq),
           waiting_for = (
                SELECT count(*) FROM mqlite_dependencies AS d WHERE d.job_id = mqlite_jobs.job_id),
           finished_at = 0, forget_at = 0, error = '', arguments = NULL
     WHERE {_SEQ_IN_LIST}
""")
"""Makes canceled steps unfinished again. A restored job first waits for all its predecessors.
`job_state.recount_predecessors` then subtracts those that have ended."""


def retry_job(job_id: str) -> TransactionPlan[Job]:
    """Retries a failed job, or restores a canceled step whose predecessors were redriven. Raises
    InvalidArgument for any other job, and NotFound."""
    check_name(job_id, "id")
    yield settle_follow_ups()
    job: Job = yield _retry_job(job_id)
    return job


@operation(try_without_write_lock=True)
def settle_follow_ups() -> OperationSteps[None]:
    """Runs pending follow-ups: work that earlier transactions recorded, to be run after their
    commit. This must precede a retry, because that work can cancel steps or merge workflows (sets
    of linked jobs). If another process is running them, this waits for it."""
    yield from follow_up_runner.run_due(wait_for_lock=True).create_steps()


@operation()
def _retry_job(job_id: str) -> OperationSteps[Job]:
    if not (rows := (yield Statement(SELECT_JOB, (job_id,)))):
        raise job_tracking.job_not_found_error(job_id)
    [(seq, phase, queue_id)] = rows
    outcome = None
    if phase == "failed":
        if successor := (yield from superseded.find_successor_ids([seq])).get(job_id):
            raise InvalidArgument(
                f"job {job_id!r} cannot be retried: job {successor!r}, a later call with its"
                " debounce key, has replaced it"
            )
        queue: Queue | None = yield GetQueueById(queue_id)
        if queue is not None and (
            yield from deadletters.redrive_messages(queue, [seq])
        ):  # redrives the job
            outcome = yield from restore_dependents_and_waits({job_id: seq})
    elif phase == "canceled":
        outcome = yield from restore_dependents_and_waits({job_id: seq})
    job = yield from job_tracking.get_job(job_id).create_steps()
    if outcome is None or job.state == "canceled":
        raise _refusal(job)
    job.restored = [id_ for id_ in outcome.restored if id_ != job_id][:MAX_JOBS_PER_PAGE]
    job.still_canceled = outcome.still_canceled[:MAX_JOBS_PER_PAGE]
    return job


def _refusal(job: Job) -> InvalidArgument | NotFound:
    if job.state == "failed":
        return NotFound(
            f"job {job.id!r} cannot be retried: its dead letter or its queue was deleted"
        )
    reason = f" ({job.error[:300]})" if job.state == "canceled" and job.error else ""
    return InvalidArgument(f"job {job.id!r} is {job.state}{reason}; only a failed job is retried")


def restore_dependents_and_waits(jobs: dict[str, int]) -> OperationSteps[RestoreOutcome]:
    """Finishes a retry. `jobs` maps the ids of redriven jobs or canceled steps to sequence numbers.

    It restores the canceled steps among and after these jobs, and gives the jobs their unique keys
    back. If a job failed while waiting for a signal or for child jobs, that wait starts again, and
    the failed children are retried in the same way.
    """
    outcome = yield from _restore_dependents(jobs)
    while failed_children := (yield from parking.clear_fatal_waits(jobs)):
        jobs = {}
        for queue_id, children in sorted(failed_children.items()):
            if (queue := (yield GetQueueById(queue_id))) is not None:
                revived = yield from deadletters.redrive_messages(queue, children.values())
                jobs |= {id_: seq for id_, seq in children.items() if seq in revived}
        child_outcome = yield from _restore_dependents(jobs)
        outcome.restored.extend(child_outcome.restored)
        outcome.still_canceled.extend(child_outcome.still_canceled)
    return outcome


def _restore_dependents(jobs: dict[str, int]) -> OperationSteps[RestoreOutcome]:
    """Restores the canceled steps that follow these jobs, as far as they can still run."""
    steps = yield from dependents.find_canceled_dependents(jobs)
    seqs = [*{*jobs.values(), *(step.seq for step in steps)}]
    # Lock unique keys and FIFO groups first. We might have to wait for them, and must not hold a
    # predecessor's lock meanwhile. `MARK_FOLLOWED` then locks the steps and their predecessors.
    former_keys = yield from _lock_former_keys(seqs)
    queues = yield from _lock_groups(steps)
    phases: dict[str, str] = {}
    if ids_to_lock := {
        id_ for step in steps if step.message_is_kept for id_ in (step.id, *step.predecessor_ids)
    }:
        rows = yield Statement(job_enqueueing.MARK_FOLLOWED, (json.dumps([*ids_to_lock]),))
        phases = {id_: phase for id_, phase, *_ in rows}
        # Read the steps again, because they may have changed before they were locked.
        steps = yield from dependents.find_canceled_dependents(jobs)
    chosen, key_holder_seqs = _choose_restorable(
        steps, phases, queues, former_keys, {*jobs.values()}
    )
    yield from _restore(chosen, queues)
    if key_holder_seqs:
        yield ExecuteMany(RETAKE_KEYS, [(json.dumps(key_holder_seqs),)])
    yield from _recount(chosen)
    restored = dict.fromkeys(step.id for step in chosen)
    # Report only undone work (`leaves_work_undone`): no failure handlers, and no steps enqueued anew.
    still_canceled = [
        step.id for step in steps if step.leaves_work_undone and step.id not in restored
    ]
    return RestoreOutcome([*restored], still_canceled)


_UniqueKey = tuple[int, str]
"""A queue's id and a unique key in it."""


def _lock_former_keys(seqs: Sequence[int]) -> OperationSteps[dict[int, _UniqueKey | None]]:
    """Locks the unique keys that these jobs used to hold, and returns them by sequence number. The
    value is None if another job now holds the key."""
    rows = yield Statement(SELECT_FORMER_KEYS, (json.dumps(seqs),))
    if not (keys := {seq: (queue_id, key) for seq, queue_id, key in rows}):
        return {}
    yield unique_jobs.lock_keys_statement(keys.values())
    holder_rows = yield tuple(Statement(SELECT_UNIQUE_KEY_HOLDER, key) for key in keys.values())
    return {
        seq: None if holder else key
        for (seq, key), holder in zip(keys.items(), holder_rows, strict=True)
    }


def _lock_groups(steps: Collection[CanceledDependent]) -> OperationSteps[dict[int, Queue]]:
    """Locks the FIFO groups of these steps, and returns those of their queues that still exist.
    `fifo.compute_head_flags` is called only for the locks that it takes."""
    groups: dict[int, set[str]] = defaultdict(set)
    for step in steps:
        groups[step.queue_id].add(step.group_id)
    queues: dict[int, Queue] = {}
    for queue_id in sorted(groups):
        if (queue := (yield GetQueueById(queue_id))) is not None:
            queues[queue_id] = queue
            yield from fifo.compute_head_flags(
                queue_id, [*map(queue.fifo_group_of, groups[queue_id])]
            )
    return queues


def _choose_restorable(
    steps: Sequence[CanceledDependent],
    phases: dict[str, str],
    queues: dict[int, Queue],
    former_keys: dict[int, _UniqueKey | None],
    retried_seqs: set[int],
) -> tuple[list[CanceledDependent], list[int]]:
    """Returns the steps that can be restored, and the sequence numbers of the jobs that get their
    unique keys back.

    - `steps` is sorted by depth, so each step is decided after its predecessors.
    - `phases` has the phases of the steps and their predecessors by id. A chosen step's phase is
      updated in it, so that the steps after it can be chosen too.
    - `former_keys` is the result of `_lock_former_keys`.
    - `retried_seqs` identifies the jobs that the retry started from.
    """
    # Each free unique key goes to one job: a redriven job if possible, or else the first step.
    holders: dict[_UniqueKey, int] = {}
    for seq in sorted(retried_seqs - {step.seq for step in steps}):
        if key := former_keys.get(seq):
            holders.setdefault(key, seq)
    chosen = []
    for step in steps:
        queue = queues.get(step.queue_id)
        # Skip a step if its message or queue is gone, or the application has enqueued it anew. Also
        # skip it if it has a concurrency or rate limit, and its queue has since become strict,
        # which forbids such limits.
        if (
            not step.message_is_kept
            or step.is_replaced
            or queue is None
            or (step.limit_key and queue.is_strict_fifo)
        ):
            continue
        predecessor_phases = {phases.get(id_, "deleted") for id_ in step.predecessor_ids}
        if step.is_failure_handler:
            # A failure handler needs a predecessor that has failed or can still fail.
            can_run = "deleted" not in predecessor_phases and not predecessor_phases <= {
                "completed",
                "canceled",
            }
        else:
            can_run = predecessor_phases.isdisjoint(("failed", "canceled", "deleted"))
        if not can_run or step.id not in phases:
            continue
        key = former_keys.get(step.seq)
        has_key = key is not None and holders.setdefault(key, step.seq) == step.seq
        # A step's unique key ends in a newline and a digest of its predecessors. If another job
        # holds that key, it is an equal step, and runs instead. Version 0.2 stored keys without the
        # digest. The holder of such a key may be unrelated, so the step is restored without it.
        if not has_key and "\n" in step.former_key:
            continue
        phases[step.id] = "blocked"
        chosen.append(step)
    return chosen, [*holders.values()]


def _restore(steps: Sequence[CanceledDependent], queues: dict[int, Queue]) -> OperationSteps[None]:
    """Reinserts the steps' messages under their old sequence numbers, which preserves their order
    in FIFO groups."""
    if not steps:
        return
    now: int = yield GET_TIME
    by_queue: dict[int, list[CanceledDependent]] = defaultdict(list)
    for step in steps:
        by_queue[step.queue_id].append(step)
    for queue_id, queue_steps in by_queue.items():
        queue, seqs = queues[queue_id], json.dumps([step.seq for step in queue_steps])
        strict = int(queue.is_strict_fifo)
        rows = yield Statement(RESTORE_MESSAGES, (queue_id, now, strict, strict, seqs))
        if times := [at for state, at in rows if state == "scheduled"]:
            yield WorkDue(SCHEDULED_MESSAGE_DUE, min(times))
        yield CountMessageEvent("restored", queue_id, len(queue_steps))
        lines = {queue.fifo_group_of(step.group_id) for step in queue_steps}
        yield from fifo.correct_heads(queue_id, {line for line in lines if line is not None})
    yield ExecuteMany(RESTORE_JOBS, [(json.dumps([step.seq for step in steps]),)])
    yield from canceled_steps.delete_kept_messages([step.seq for step in steps])


def _recount(steps: Sequence[CanceledDependent]) -> OperationSteps[None]:
    """Recounts what the restored steps wait for, and makes failure handlers that are still blocked
    wait for these steps again."""
    canceled, _ = yield from job_state.recount_predecessors([step.seq for step in steps])
    yield from removal.delete_canceled_job_messages(canceled)
    canceled = yield from job_state.update_dependents([step.id for step in steps])
    yield from removal.delete_canceled_job_messages(canceled)
