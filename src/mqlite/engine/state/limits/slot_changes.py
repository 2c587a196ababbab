"""Gives the slots of a concurrency or rate limit to jobs, and takes them away again.

Jobs with the same limit key share a number of *slots*, and a job needs one to run. Workers claim
(receive) only messages in the state "active". So a job that waits for a slot normally has its
message in the state "deferred", and giving it a slot activates the message.

The exception is a *standby*: a waiting job whose message is active, but has the `standby` flag. A
worker that finds such a message must get a slot for the job before it can claim it.

The modules `admission` and `standbys` choose the jobs. This module writes the changes, and updates
each key's counts in memory (`LimitKeyState`) to match. The generators yield SQL for the store to
run; see `engine/steps.py`. A job's `seq` is the sequence number of its message.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import Final

from mqlite.engine.effects import MessagesReady
from mqlite.engine.state.limits.entry_positions import (
    QueueIdAndPriority,
    SortAtBySeq,
    choose_entry_positions,
)
from mqlite.engine.state.limits.slot_queries import (
    LOCK_DEFERRED_OR_ACTIVE,
    LimitKeyState,
    UnstartedJob,
    WaitingJob,
)
from mqlite.engine.statements import Sql
from mqlite.engine.steps import GET_TIME, ExecuteMany, OperationSteps, Statement

SLOT_RESERVATION_MS: Final = 1000
"""If a worker tried to claim a job that had no slot, the job's next slot is reserved for its queue
for this long. Without this, the worker that frees a slot would always claim again first, and starve
the workers of other queues."""

_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"
ACTIVATE: Final = Sql.write(f"""
    UPDATE mqlite_messages SET state = 'active', standby = ?, sort_at = max(sort_at, ?) WHERE {_SEQ_IN_LIST}
""")
"""Makes messages active. A message's position in its queue is the time `sort_at`, which this raises
to a minimum. Parameters: the `standby` flag, that minimum, and the sequence numbers."""
SET_STANDBY: Final = Sql.write(f"UPDATE mqlite_messages SET standby = ? WHERE {_SEQ_IN_LIST}")
DEFER: Final = Sql.write(
    f"UPDATE mqlite_messages SET state = 'deferred', standby = 0 WHERE {_SEQ_IN_LIST}"
)
SET_PHASE: Final = Sql.write(f"UPDATE mqlite_jobs SET phase = ?, missed = ? WHERE {_SEQ_IN_LIST}")
"""The phase is "limited" for a job that waits for a slot, and "open" for a job that has one.
`missed` is 1 if a worker tried to claim the job while it had no slot."""
INSERT_SLOT: Final = Sql.write("""
    INSERT INTO mqlite_slots (limit_key, seq, per_ms, attempts, queue_id, priority, kept_until)
    VALUES (?, ?, ?, ?, ?, ?, ?)
""")
"""Records that a job has a slot. `kept_until` is the end of the slot's reservation (see
`SLOT_RESERVATION_MS`), or 0 for none."""
DELETE_SLOTS: Final = Sql.write(
    f"DELETE FROM mqlite_slots WHERE {_SEQ_IN_LIST} AND seq IS NOT NULL"
)


def give_slots(
    chosen: Sequence[tuple[LimitKeyState, WaitingJob]], keep_position_seqs: Collection[int]
) -> OperationSteps[None]:
    """Gives each chosen job a slot of the key that it is paired with, and makes its message active.
    A job that another transaction has locked gets no slot. For `keep_position_seqs`, see
    `activate_messages`."""
    delivery_counts = yield from activate_messages(chosen, keep_position_seqs, as_standbys=False)
    now: int = yield GET_TIME
    slot_rows = []
    for key, job in chosen:
        if job.seq not in delivery_counts:
            continue
        key.add_occupied(1)
        if key.lowest_holder_priority is None or job.priority < key.lowest_holder_priority:
            key.lowest_holder_priority = job.priority
        attempts = delivery_counts[job.seq]
        reserved_until = now + SLOT_RESERVATION_MS if job.missed_claim else 0
        slot_rows.append(
            (key.name, job.seq, job.per_ms, attempts, job.queue_id, job.priority, reserved_until)
        )
    if slot_rows:
        missed_claim = 0
        yield ExecuteMany(SET_PHASE, [("open", missed_claim, json.dumps([*delivery_counts]))])
        yield ExecuteMany(INSERT_SLOT, slot_rows)


def activate_messages(
    chosen: Sequence[tuple[LimitKeyState, WaitingJob]],
    keep_position_seqs: Collection[int],
    *,
    as_standbys: bool,
) -> OperationSteps[dict[int, int]]:
    """Makes the messages of these jobs active, except those that another transaction has locked.
    A deferred message gets a new position in its queue, unless it is in `keep_position_seqs`.

    Returns the delivery counts of the messages that it could lock, by sequence number.
    """
    if not chosen:
        return {}
    rows = yield Statement(LOCK_DEFERRED_OR_ACTIVE, (json.dumps([job.seq for _, job in chosen]),))
    state_and_sort_at_by_seq = {seq: (state, sort_at) for seq, state, sort_at, _ in rows}
    unmoved_seqs: list[int] = []
    to_reposition: dict[QueueIdAndPriority, SortAtBySeq] = defaultdict(dict)
    ready_by_queue: Counter[int] = Counter()
    for key, job in chosen:
        if job.seq not in state_and_sort_at_by_seq:
            key.skipped_seqs.add(job.seq)  # another transaction has locked the message
            continue
        state, sort_at = state_and_sort_at_by_seq[job.seq]
        if state == "active" and as_standbys:
            continue  # the job is a standby already
        ready_by_queue[job.queue_id] += 1
        if state == "active" or job.seq in keep_position_seqs:
            unmoved_seqs.append(job.seq)
        else:
            to_reposition[job.queue_id, job.priority][job.seq] = sort_at
    seqs_by_min_sort_at = yield from choose_entry_positions(to_reposition)
    if unmoved_seqs:
        seqs_by_min_sort_at[0] += unmoved_seqs  # a minimum of 0 changes nothing
    if seqs_by_min_sort_at:
        yield ExecuteMany(
            ACTIVATE,
            [
                (int(as_standbys), min_sort_at, json.dumps(seqs))
                for min_sort_at, seqs in seqs_by_min_sort_at.items()
            ],
        )
    for queue_id, count in ready_by_queue.items():
        yield MessagesReady(queue_id, count)
    return {seq: delivery_count for seq, _, _, delivery_count in rows}


def revoke_slots(
    holders: Sequence[tuple[LimitKeyState, UnstartedJob]], *, make_standbys: bool
) -> OperationSteps[list[LimitKeyState]]:
    """Takes the slots away from these jobs. A job that a worker has claimed meanwhile keeps its
    slot. The others become standbys if `make_standbys` is set, and are otherwise deferred. Returns
    the keys that gained a free slot."""
    if not holders:
        return []
    rows = yield Statement(LOCK_DEFERRED_OR_ACTIVE, (json.dumps([job.seq for _, job in holders]),))
    revoked_seqs = {seq for seq, state, _, _ in rows if state == "active"}
    for key, job in holders:
        if job.seq in revoked_seqs:
            key.add_occupied(-1)
        else:
            key.skipped_seqs.add(job.seq)
    if revoked_seqs:
        seqs_json = json.dumps([*revoked_seqs])
        if make_standbys:
            standby = 1
            yield ExecuteMany(SET_STANDBY, [(standby, seqs_json)])
        else:
            yield ExecuteMany(DEFER, [(seqs_json,)])
        missed_claim = 0
        yield ExecuteMany(SET_PHASE, [("limited", missed_claim, seqs_json)])
        yield ExecuteMany(DELETE_SLOTS, [(seqs_json,)])
    return [*dict.fromkeys(key for key, job in holders if job.seq in revoked_seqs)]


def set_standby_flag_if_active(seqs: Sequence[int]) -> OperationSteps[None]:
    """Flags those of the messages that are active and not locked by another transaction."""
    rows = yield Statement(LOCK_DEFERRED_OR_ACTIVE, (json.dumps(seqs),))
    active_seqs = [seq for seq, state, _, _ in rows if state == "active"]
    standby = 1
    yield ExecuteMany(SET_STANDBY, [(standby, json.dumps(active_seqs))])
