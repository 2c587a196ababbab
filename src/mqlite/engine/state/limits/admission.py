"""Decides which jobs may run under a concurrency or rate limit.

Jobs with the same limit key share a number of *slots*, and a job needs one to run. With a
concurrency limit of 2, for example, there are two slots. A due job without a slot waits, and
workers cannot *claim* (receive) its message. Free slots go to the waiting jobs by priority and then
by age. A job that gets one is a *holder*, and workers can now claim its message.

Until a worker claims it, a holder is *unstarted* and can lose its slot in two ways:

- A job of higher priority needs the slot.
- A job in another queue shares the key, and a worker claims from that queue first.

The generators here yield SQL for the store to run; see `engine/steps.py`. A job's `seq` is the
sequence number of its message.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import starmap

from mqlite.engine.state import follow_ups
from mqlite.engine.state.limits import slot_changes, slot_queries
from mqlite.engine.state.limits.slot_queries import LimitKeyState, WaitingJob
from mqlite.engine.steps import (
    IN_APP_TRANSACTION,
    OperationSteps,
)


def assign_slots(
    limit_keys: Iterable[str], newly_due_seqs: Collection[int] = (), *, claiming_queue_id: int = 0
) -> OperationSteps[None]:
    """Gives the slots of these limit keys to the jobs that should have them.

    1. Free slots go to the waiting jobs.
    2. Unstarted holders lose their slots to waiting jobs of higher priority.
    3. If an unstarted holder is in one queue, the first waiting job of each other queue can become
       claimable too; see `_add_standbys`.

    A job that had to wait for its slot gets a new position in its queue; see `entry_positions`. The
    jobs in `newly_due_seqs` have not waited, so they keep their positions.

    `claiming_queue_id` is the queue that a worker is claiming from, or 0 outside a claim. A claim
    omits step 2.
    """
    if not (key_names := sorted({*limit_keys})):
        return
    if (yield IN_APP_TRANSACTION):
        # The application's transaction can stay open for long, and so must not lock the keys.
        # Leave the work until after the commit.
        yield from follow_ups.record(follow_ups.ASSIGN_SLOTS, key_names)
        return
    keys = yield from slot_queries.lock_limit_keys(key_names)
    yield from _fill_free_slots(keys, newly_due_seqs)
    if not claiming_queue_id:
        while keys_with_freed_slots := (yield from _revoke_for_higher_priority(keys)):
            yield from _fill_free_slots(keys_with_freed_slots, newly_due_seqs)
    multi_queue_keys = [key for key in keys if key.next_waiting_job and key.spans_queues]
    yield from _add_standbys(multi_queue_keys, newly_due_seqs, claiming_queue_id)
    # If a job was skipped, have maintenance call this function for its key again shortly.
    yield from follow_ups.record_retry(
        follow_ups.ASSIGN_SLOTS, [key.name for key in keys if key.skipped_seqs]
    )


def _fill_free_slots(
    keys: Sequence[LimitKeyState], newly_due_seqs: Collection[int]
) -> OperationSteps[None]:
    """Gives out the free slots, and sets each key's `next_waiting_job` to the first job that got
    none.

    A job cannot get a slot now if another transaction has locked its message. `give_slots` then
    adds the job to its key's `skipped_seqs`, and the next round of the loop offers the slot to a
    later job.
    """
    while True:
        # Read one job for each free slot, and one more to become `next_waiting_job`. The skipped
        # jobs are still waiting and show up in the query too, so read that many extra rows.
        rows_to_read: dict[LimitKeyState, int] = {}
        for key in keys:
            free_slots = key.free_slot_count(key.next_waiting_job) if key.next_waiting_job else 0
            if free_slots > 0:
                rows_to_read[key] = free_slots + len(key.skipped_seqs) + 1
        if not rows_to_read:
            return
        row_lists = yield from slot_queries.select_each(
            slot_queries.SELECT_WAITING, [(key.name, count) for key, count in rows_to_read.items()]
        )
        chosen: list[tuple[LimitKeyState, WaitingJob]] = []
        for key, rows in zip(rows_to_read, row_lists, strict=True):
            jobs = [job for job in starmap(WaitingJob, rows) if job.seq not in key.skipped_seqs]
            # A full result means that more jobs might be waiting. The last job then gets no slot in
            # this round, so that `next_waiting_job` stays set and the loop can continue with it.
            more_may_wait = len(rows) == rows_to_read[key]
            admitted = key.jobs_that_fit(jobs[:-1] if more_may_wait else jobs)
            chosen += [(key, job) for job in admitted]
            key.next_waiting_job = jobs[len(admitted)] if len(admitted) < len(jobs) else None
        yield from slot_changes.give_slots(chosen, keep_position_seqs=newly_due_seqs)


def _revoke_for_higher_priority(
    keys: Sequence[LimitKeyState],
) -> OperationSteps[list[LimitKeyState]]:
    """Frees the slots of unstarted jobs for waiting jobs of higher priority. Returns the keys that
    gained a free slot."""
    contested_keys = [
        key
        for key in keys
        if key.next_waiting_job
        and key.lowest_holder_priority is not None
        and key.next_waiting_job.priority > key.lowest_holder_priority
    ]
    unstarted_lists = yield from slot_queries.select_unstarted_jobs(contested_keys)
    holders_by_key = {}
    for key, unstarted in zip(contested_keys, unstarted_lists, strict=True):
        if holders := [job for job in unstarted if job.seq not in key.skipped_seqs]:
            holders_by_key[key] = holders
    # Read one waiting job for each unstarted holder, plus extra rows for the skipped jobs.
    row_lists = yield from slot_queries.select_each(
        slot_queries.SELECT_WAITING,
        [(key.name, len(jobs) + len(key.skipped_seqs)) for key, jobs in holders_by_key.items()],
    )
    outranked = []
    for (key, holders), rows in zip(holders_by_key.items(), row_lists, strict=True):
        challengers = (job for job in starmap(WaitingJob, rows) if job.seq not in key.skipped_seqs)
        # Pair the holder of the lowest priority with the waiting job of the highest, and so on.
        outranked += [
            (key, holder)
            for holder, challenger in zip(holders, challengers, strict=False)
            if challenger.priority > holder.priority
        ]
    return (yield from slot_changes.revoke_slots(outranked, make_standbys=False))


def _add_standbys(
    keys: Sequence[LimitKeyState], newly_due_seqs: Collection[int], claiming_queue_id: int
) -> OperationSteps[None]:
    """Lets the queues that share a limit key compete for the slots of unstarted holders.

    Suppose that the only slot belongs to a job in queue A, whose worker is busy. The worker of
    queue B is idle, but B's jobs have no slot. So this function makes B's first waiting job a
    *standby*: a job that is claimable without a slot. The `standby` flag on its message makes the
    claim call `standbys.reassign_slots`, which decides who gets the slot.
    """
    unstarted_lists = yield from slot_queries.select_unstarted_jobs(keys)
    holders_by_key = {key: jobs for key, jobs in zip(keys, unstarted_lists, strict=True) if jobs}
    holder_counts = Counter(
        (key, job.queue_id) for key, holders in holders_by_key.items() for job in holders
    )
    first_waiting = yield from slot_queries.select_first_waiting_per_queue([*holders_by_key])
    standbys = []
    for key, job in first_waiting:
        slots_in_other_queues = len(holders_by_key[key]) - holder_counts[key, job.queue_id]
        # Could this job run if those slots were freed? Each job has its own limit, and
        # `free_slot_count` is negative if more slots are in use than that limit allows.
        if slots_in_other_queues and key.free_slot_count(job) + slots_in_other_queues > 0:
            standbys.append((key, job))
    yield from slot_changes.activate_messages(standbys, newly_due_seqs, as_standbys=True)

    # A worker may serve both queues, and prefer the standby's. So set the flag on the holders too:
    # claiming a holder then calls `reassign_slots`, which can move the slot to the standby. Omit
    # the holders in `claiming_queue_id`, because the current claim is about to take them.
    keys_with_standby = {key for key, _ in standbys}
    seqs_to_flag = [
        job.seq
        for key in keys_with_standby
        for job in holders_by_key[key]
        if not job.has_standby_flag and job.queue_id != claiming_queue_id
    ]
    if seqs_to_flag:
        yield from slot_changes.set_standby_flag_if_active(seqs_to_flag)
