"""Moves the slots of a limit between queues, so that a worker is not idle while a slot waits in a
queue that it does not serve.

Jobs with the same limit key share a number of *slots*, and a job needs one to run; see `admission`.
If such jobs are in several queues, the best waiting job of each queue is a *standby*: its message
is active although it has no slot. Standbys, and the unstarted jobs that hold the slots, are
*marked* in the `standby` column. On finding a marked message, a claim calls `reassign_slots`.

Terms:
- `seq`: the sequence number of a job's message, which is also the key of the job's row.
- follow-up: work that is recorded now and run after the commit; see `state/follow_ups.py`.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from mqlite.engine.catalog import Queue
from mqlite.engine.state import admission, follow_ups
from mqlite.engine.state.admission import LimitKeyState, UnstartedJob, WaitingJob
from mqlite.engine.statements import Sql
from mqlite.engine.steps import GET_TIME, ExecuteMany, GetQueueById, OperationSteps, Statement

SELECT_LIMIT_KEYS: Final = Sql.no_lock(
    "SELECT seq, limit_key, phase FROM mqlite_jobs WHERE seq IN (SELECT value FROM json_each(?))"
)


class Claimant(NamedTuple):
    """Describes the claiming receiver: whether it is a worker, its queues if it has several, and
    whether it always tries them in that order."""

    is_worker: bool = False
    queues: Sequence[str] = ()
    strict_order: bool = False

    def prefers(self, other_queue: Queue | None, own_queue: Queue) -> bool:
        """Whether the claimant would claim from `other_queue` before `own_queue`. It never prefers
        a queue that is deleted (None) or paused (`is_delivery_paused`)."""
        if not self.strict_order or other_queue is None or other_queue.is_delivery_paused:
            return False
        names = self.queues
        return own_queue.name in names and other_queue.name in names[: names.index(own_queue.name)]


def reassign_slots(
    queue: Queue, seqs: Sequence[int], limit: int, claimant: Claimant
) -> OperationSteps[None]:
    """Decides which jobs get the slots, after a claim on `queue` has found and locked the marked
    messages `seqs`. `limit` is the most messages that the claim wants, not a job's limit.

    Afterwards each of these messages is unmarked, and either has a slot or is deferred. Other
    waiting jobs of the same keys may get slots too.
    """
    now: int = yield GET_TIME
    key_names = {name for _, name, _ in (yield Statement(SELECT_LIMIT_KEYS, (json.dumps(seqs),)))}
    keys = yield from admission.lock_limit_keys(sorted(key_names))
    target_queues = yield from _target_queues(keys, queue, claimant)
    # The slots should go to the best waiting jobs (by priority, then age) of each target queue.
    parameters = [(key.name, target_queues[key].id, limit) for key in keys]
    row_lists = yield from admission.select_each(admission.SELECT_WAITING_IN_QUEUE, parameters)
    waiting = {
        key: [WaitingJob(*row) for row in rows] for key, rows in zip(keys, row_lists, strict=True)
    }
    # If a key has too few free slots for these jobs, choose unstarted jobs to give up theirs.
    losers: list[tuple[LimitKeyState, UnstartedJob]] = []
    keys_with_unstarted = set()
    for key, unstarted in zip(
        keys, (yield from admission.select_unstarted_jobs(keys)), strict=True
    ):
        if unstarted:
            keys_with_unstarted.add(key.name)
        if target_queues[key] is queue:
            evictable = yield from _evictable_jobs(unstarted, queue, claimant, now)
        else:
            # The claimant prefers another queue, so the jobs in this queue give way.
            evictable = [job for job in unstarted if job.queue_id == queue.id]
        if (jobs := waiting[key]) and key.free_slot_count(jobs[0]) + len(evictable) > 0:
            shortage = max(len(jobs) - key.free_slot_count(jobs[0]), 0)
            losers += [(key, job) for job in evictable[:shortage]]
    # Move the slots. The losers become standbys, and the chosen jobs keep their queue positions.
    yield from admission.revoke_slots(losers, standby=True)
    chosen = [(key, job) for key, jobs in waiting.items() for job in key.jobs_that_fit(jobs)]
    yield from admission.give_slots(chosen, {job.seq for _, job in chosen})
    # Give out any slots that are still free, and choose new standbys.
    yield from admission.assign_slots(
        {key.name for key, _ in (*losers, *chosen)}, claiming_queue_id=queue.id
    )
    keys_without_slot = yield from _unmark(seqs, missed=claimant.is_worker)
    # Try again shortly for the keys that have a job whose message could not be locked.
    yield from follow_ups.record_retry("limit", [key.name for key in keys if key.skipped_seqs])
    # A slot can be reserved for the queue of its unstarted job for `SLOT_RESERVATION_MS`. If this claim
    # could not take a slot, check again after that time, in case no worker has used it.
    yield from follow_ups.record(
        "limit",
        keys_without_slot & keys_with_unstarted,
        due_at_ms=now + admission.SLOT_RESERVATION_MS,
    )


def _target_queues(
    keys: Sequence[LimitKeyState], own_queue: Queue, claimant: Claimant
) -> OperationSteps[dict[LimitKeyState, Queue]]:
    """Returns each key's *target queue*, whose jobs should get its slots. That is `own_queue`,
    which is being claimed from, unless the claimant prefers another queue with a waiting job."""
    targets = dict.fromkeys(keys, own_queue)
    if claimant.strict_order:
        for key, job in (yield from admission.select_first_waiting_per_queue(keys)):
            if claimant.prefers(other_queue := (yield GetQueueById(job.queue_id)), targets[key]):
                targets[key] = other_queue
    return targets


def _evictable_jobs(
    unstarted: Sequence[UnstartedJob], own_queue: Queue, claimant: Claimant, now: int
) -> OperationSteps[list[UnstartedJob]]:
    """Returns the unstarted jobs in other queues whose slots this claim may take. A slot that is
    still reserved (`reserved_until_ms`) may be taken only if the claimant serves that job's queue too."""
    evictable = []
    for job in unstarted:
        if job.queue_id != own_queue.id and (
            job.reserved_until_ms <= now or job.queue_name in claimant.queues
        ):
            other_queue = (yield GetQueueById(job.queue_id)) if claimant.strict_order else None
            if not claimant.prefers(other_queue, own_queue):
                evictable.append(job)
    return evictable


def _unmark(seqs: Sequence[int], *, missed: bool) -> OperationSteps[set[str]]:
    """Removes the marks, defers the jobs that got no slot, and returns their limit keys. With
    `missed`, the next slot that such a job gets is reserved for its queue."""
    rows = yield Statement(SELECT_LIMIT_KEYS, (json.dumps(seqs),))
    yield ExecuteMany(admission.SET_STANDBY, [(0, json.dumps(seqs))])
    if without_slot := {seq: key for seq, key, phase in rows if phase == "limited"}:
        yield ExecuteMany(admission.DEFER, [(json.dumps([*without_slot]),)])
        if missed:
            yield ExecuteMany(admission.SET_PHASE, [("limited", 1, json.dumps([*without_slot]))])
    return {*without_slot.values()}
