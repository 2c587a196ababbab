"""Decides which jobs may run under a concurrency or rate limit.

Jobs with the same limit key share a number of *slots*, and a job needs one to run. A due job
without a slot waits, and workers cannot claim (receive) its message. Free slots go to the waiting
jobs by priority and then by age. Each such job becomes a slot *holder*, and its message becomes
claimable.

Until a holder starts, it can lose its slot in two ways: to a job of higher priority, or to a job in
another queue that a worker claims from first.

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
    3. Waiting jobs in other queues get a chance to take the slots of unstarted holders.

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
    # A job is skipped if its message could not be locked. Try the keys of such jobs again shortly.
    yield from follow_ups.record_retry(
        follow_ups.ASSIGN_SLOTS, [key.name for key in keys if key.skipped_seqs]
    )


def _fill_free_slots(
    keys: Sequence[LimitKeyState], newly_due_seqs: Collection[int]
) -> OperationSteps[None]:
    """Gives out the free slots, and sets each key's `next_waiting_job` to the first job that got
    none."""
    while True:
        # Read one job for each free slot, and one more to become `next_waiting_job`. The query also
        # returns the jobs that were skipped earlier (`skipped_seqs`), so allow for those.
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
            # If more jobs might be waiting, hold the last one back as `next_waiting_job`. The loop
            # then reads again if slots are still free.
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
    # Read one waiting job for each holder, and again allow for the skipped jobs.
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
    """Makes each queue's first waiting job a *standby*, if that job could use a slot that an
    unstarted job in another queue holds.

    Without this, the worker of one queue could be idle while the only slot goes unused in another.
    A standby is claimable although it has no slot. Its message has the `standby` flag, which makes
    the claim call `standbys.reassign_slots` to decide who gets the slot.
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
        # `free_slot_count` is negative if more slots are in use than this job's own limit allows.
        if slots_in_other_queues and key.free_slot_count(job) + slots_in_other_queues > 0:
            standbys.append((key, job))
    yield from slot_changes.activate_messages(standbys, newly_due_seqs, as_standbys=True)
    # Flag the holders too, so that claiming one also calls `reassign_slots`. That call moves the
    # slot if the worker prefers a standby's queue. Omit the holders in the queue that is being
    # claimed from, because the current claim is about to take them.
    keys_with_standby = {key for key, _ in standbys}
    seqs_to_flag = [
        job.seq
        for key in keys_with_standby
        for job in holders_by_key[key]
        if not job.has_standby_flag and job.queue_id != claiming_queue_id
    ]
    if seqs_to_flag:
        yield from slot_changes.set_standby_flag_if_active(seqs_to_flag)
