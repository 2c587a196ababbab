"""Decides which jobs get the slots of a concurrency or rate limit.

Jobs with the same limit key ("key" in this file) share a number of *slots*, and a job needs one to
run. A job is identified by `seq`, the sequence number of its message.

A due job that lacks a slot is *waiting*: its phase is "limited", and its message is normally
deferred (hidden from claims). A free slot goes to the *best* waiting job, by priority and then by
age. Its message then becomes active, so an ordinary claim does no work for limits. Until the job
starts, it can lose the slot in two ways:

- A job of higher priority takes the slot as soon as that job is waiting.
- A job in another queue takes the slot if a worker claims from that queue first.

To allow the second, the best waiting job of each queue becomes a *standby*: its message is active
without a slot, and is *marked* in the `standby` column. On finding a marked message, a claim
calls `standbys.reassign_slots`, which decides who gets the slot. The unstarted jobs that hold the slots
are marked too, because a worker that prefers a standby's queue must move the slot there.

The generators here yield SQL for the store to run; see `engine/steps.py`. They handle many keys
together, by yielding tuples of statements that the PostgreSQL store merges into one. In SQL, no-ops
such as `|| ''` keep the planner from choosing a worse index.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from mqlite.engine.state import follow_ups
from mqlite.engine.statements import LockKeySpec, Sql
from mqlite.engine.steps import (
    GET_TIME,
    IN_APP_TRANSACTION,
    ExecuteMany,
    MessagesReady,
    OperationSteps,
    Row,
    Statement,
)
from mqlite.types.jobs import MAX_CONCURRENCY_OR_RATE

SLOT_RESERVATION_MS: Final = 1000
"""If a worker tried to claim a job that had no slot, the job's next slot is reserved for its queue
for this long. Without this, the worker that frees a slot would always claim again first, and starve
the workers of other queues."""
_JOBS_AHEAD: Final = 2
"""When a job gets its slot after waiting, it enters its queue behind this many jobs that have no
limit."""
_SEARCH_DEPTH: Final = 64
"""How many messages at the front of a queue are searched for the `_JOBS_AHEAD` jobs."""

_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"
_WAITING_COLUMNS: Final = "seq, queue_id, priority, concurrency, rate, per_ms, missed"
"""The columns of a `WaitingJob`."""
_FROM_WAITING: Final = "FROM mqlite_jobs WHERE limit_key = ?1 AND phase = 'limited'"
"""SQL for the waiting jobs of the key `?1`."""
_IF_OCCUPIED: Final = "CASE WHEN seq IS NOT NULL THEN {} END"
"""SQL for a column of a slot, or NULL if no job holds the slot. When an attempt ends, its slot's
`seq` is cleared, but the row stays for as long as it counts toward a rate limit."""

DELETE_EXPIRED_SLOTS: Final = Sql.with_advisory_lock(
    """
    DELETE FROM mqlite_slots WHERE limit_key IN (SELECT value FROM json_each(?)) AND free_at <= ?
    """,
    key=LockKeySpec((), json_list_index=0, kind="named"),
)
"""Deletes the expired slots of some keys. Parameters: a JSON list of the keys, and the current
time. On PostgreSQL, the `LockKeySpec` makes the store first lock each key in that list."""
SELECT_USAGE: Final = Sql.no_lock(f"""
    SELECT count(seq), count(*), min({_IF_OCCUPIED.format("priority")}),
           min({_IF_OCCUPIED.format("queue_id")}), max({_IF_OCCUPIED.format("queue_id")})
      FROM mqlite_slots WHERE limit_key = ?1
""")
"""Selects for a key: the number of slots that jobs hold, the number of all slots, and the holders'
lowest priority, lowest queue id and highest queue id."""
SELECT_NEXT_WAITING_JOB: Final = Sql.no_lock(f"""
    SELECT {_WAITING_COLUMNS}, (SELECT queue_id {_FROM_WAITING} ORDER BY queue_id LIMIT 1),
           (SELECT queue_id {_FROM_WAITING} ORDER BY queue_id DESC LIMIT 1)
      {_FROM_WAITING} ORDER BY priority DESC, seq LIMIT 1
""")
"""Selects a key's best waiting job, followed by the lowest and highest queue id of all its waiting
jobs."""
SELECT_WAITING: Final = Sql.no_lock(
    f"SELECT {_WAITING_COLUMNS} {_FROM_WAITING} ORDER BY priority DESC, seq LIMIT ?2"
)
"""Selects the best `?2` waiting jobs of a key."""
SELECT_WAITING_IN_QUEUE: Final = Sql.no_lock(
    f"SELECT {_WAITING_COLUMNS} {_FROM_WAITING} AND queue_id = ?2 ORDER BY priority DESC, seq LIMIT ?3"
)
"""Selects the best `?3` waiting jobs of a key in the queue `?2`."""
_BEST_OF_NEXT_QUEUE: Final = f"""
    SELECT {_WAITING_COLUMNS} {_FROM_WAITING} AND queue_id > {{}} ORDER BY queue_id, priority DESC, seq LIMIT 1
"""
SELECT_FIRST_WAITING_IN_LATER_QUEUES: Final = Sql.no_lock(
    _BEST_OF_NEXT_QUEUE.format("?2"),
    postgres=f"""
    WITH RECURSIVE firsts AS (
        ({_BEST_OF_NEXT_QUEUE.format("?2")})
        UNION ALL
        SELECT next.* FROM firsts, LATERAL ({_BEST_OF_NEXT_QUEUE.format("firsts.queue_id")}) AS next)
    SELECT * FROM firsts
    """,
)
"""Selects a key's best waiting job in the first queue whose id is above `?2`. On PostgreSQL it
covers all further queues too; the SQLite text cannot, because Turso has no recursive queries."""
SELECT_UNSTARTED: Final = Sql.no_lock("""
    SELECT j.priority, -j.seq, j.queue_id, j.queue_name, s.kept_until,
           (SELECT m.standby FROM mqlite_messages AS m WHERE m.seq = s.seq)
      FROM mqlite_slots AS s CROSS JOIN mqlite_jobs AS j ON j.seq = s.seq
     WHERE s.limit_key = ?1 AND s.free_at IS NULL AND s.attempts = (
        SELECT m.delivery_count FROM mqlite_messages AS m
         WHERE m.seq = s.seq AND m.state || '' = 'active')
""")
"""Selects a key's `UnstartedJob` rows. A new slot copies the message's delivery count to
`attempts`. A claim increments that count, so the job has not started while the two are equal."""
LOCK_DEFERRED_OR_ACTIVE: Final = Sql.skip_locked(f"""
    SELECT seq, state, sort_at, delivery_count FROM mqlite_messages
     WHERE {_SEQ_IN_LIST} AND state || '' IN ('deferred', 'active')
""")
"""Locks the given messages if they are deferred or active, whether or not their jobs have slots. It
skips the messages that another transaction has locked."""
SELECT_QUEUE_FRONT: Final = Sql.no_lock(f"""
    SELECT seq, sort_at, (SELECT j.limit_key FROM mqlite_jobs AS j WHERE j.seq = m.seq)
      FROM mqlite_messages AS m
     WHERE queue_id = ?1 AND state = 'active' AND head = 1 AND priority = ?2 AND sort_at > 0
     ORDER BY sort_at, seq LIMIT {_SEARCH_DEPTH}
""")
"""Selects the first claimable messages of the queue `?1` with the priority `?2`, each with its
job's limit key. `sort_at` is a time that orders the messages of equal priority; it is 0 for
messages that are ordered only by `seq`. `head = 1` means that no earlier message of a FIFO group
blocks the message."""
MOVE_AHEAD: Final = Sql.write(
    f"UPDATE mqlite_messages SET sort_at = sort_at - 1 WHERE {_SEQ_IN_LIST}"
)
ACTIVATE: Final = Sql.write(f"""
    UPDATE mqlite_messages SET state = 'active', standby = ?, sort_at = max(sort_at, ?) WHERE {_SEQ_IN_LIST}
""")
"""Makes messages active. Parameters: the standby mark, a minimum `sort_at`, and the sequence
numbers."""
SET_STANDBY: Final = Sql.write(f"UPDATE mqlite_messages SET standby = ? WHERE {_SEQ_IN_LIST}")
DEFER: Final = Sql.write(
    f"UPDATE mqlite_messages SET state = 'deferred', standby = 0 WHERE {_SEQ_IN_LIST}"
)
SET_PHASE: Final = Sql.write(f"UPDATE mqlite_jobs SET phase = ?, missed = ? WHERE {_SEQ_IN_LIST}")
"""Parameters: the phase, the value of `WaitingJob.missed_claim`, and the sequence numbers. The phase is
"limited" for a waiting job, and "open" for a job that has its slot."""
INSERT_SLOT: Final = Sql.write("""
    INSERT INTO mqlite_slots (limit_key, seq, per_ms, attempts, queue_id, priority, kept_until)
    VALUES (?, ?, ?, ?, ?, ?, ?)
""")
DELETE_SLOTS: Final = Sql.write(
    f"DELETE FROM mqlite_slots WHERE {_SEQ_IN_LIST} AND seq IS NOT NULL"
)


class WaitingJob(NamedTuple):
    """A job that needs a slot. Its limit allows `concurrency` jobs at a time, and `rate` attempts
    in `per_ms`; 0 means unlimited."""

    seq: int
    queue_id: int
    priority: int
    concurrency: int
    rate: int
    per_ms: int
    missed_claim: int
    """1 if a worker tried to claim the job while it had no slot; see `SLOT_RESERVATION_MS`."""


class UnstartedJob(NamedTuple):
    """A job that has a slot but has not started. These tuples sort by lowest priority and then by
    newest, which is the order in which jobs lose their slots."""

    priority: int
    negative_seq: int
    queue_id: int
    queue_name: str
    reserved_until_ms: int
    """Until this time, the slot is reserved for the workers of the job's queue."""
    has_standby_mark: int
    """1 if the job's message has the standby mark."""

    @property
    def seq(self) -> int:
        return -self.negative_seq


class LimitKeyState:
    """The slots of one key, and the best job that waits for one. It is built from a row of
    `SELECT_USAGE` (`usage`) and a row of `SELECT_NEXT_WAITING_JOB` (`first`)."""

    def __init__(self, name: str, usage: Row, first: Row) -> None:
        self.name = name
        self.occupied_slots: int = usage[0]
        """The number of slots that jobs hold now."""
        self.slots_in_rate_period: int = usage[1]
        """The number of slots that count toward a rate limit: those that jobs hold now, and those
        whose attempts ended within the period."""
        self.lowest_priority: int | None = usage[2]
        """The lowest priority of the jobs that hold slots, or None if no job holds one."""
        # Both rows end with a lowest and a highest queue id.
        self.spans_queues = len({*usage[3:], *first[-2:]} - {None}) > 1
        """Whether the key's slot holders and waiting jobs are in more than one queue."""
        self.next_waiting_job: WaitingJob | None = WaitingJob(*first[:-2])
        """The next job to get a slot, or None once all waiting jobs got one or were skipped."""
        self.skipped_seqs: set[int] = set()
        """The sequence numbers of the jobs that this transaction leaves alone, because their
        messages are locked by another transaction or no longer in the expected state."""

    def free_slot_count(self, job: WaitingJob) -> int:
        """Returns how many slots are free, according to the limit that this job was enqueued
        with."""
        by_rate = job.rate - self.slots_in_rate_period if job.rate else MAX_CONCURRENCY_OR_RATE
        return min((job.concurrency or MAX_CONCURRENCY_OR_RATE) - self.occupied_slots, by_rate)

    def jobs_that_fit(self, jobs: Sequence[WaitingJob]) -> Sequence[WaitingJob]:
        """Returns the longest prefix of `jobs` for which there are free slots."""
        indexes_without_slot = (
            index for index, job in enumerate(jobs) if self.free_slot_count(job) <= index
        )
        return jobs[: next(indexes_without_slot, len(jobs))]

    def add_occupied(self, slots: int) -> None:
        """Updates the counts after slots were given out or, if `slots` is negative, taken away."""
        self.occupied_slots += slots
        self.slots_in_rate_period += slots


_KeysAndJobs = Sequence[tuple[LimitKeyState, WaitingJob]]


def assign_slots(
    names: Iterable[str], newly_due_seqs: Collection[int] = (), *, claiming_queue_id: int = 0
) -> OperationSteps[None]:
    """Gives the slots of the keys with these names to the jobs that should have them.

    `newly_due_seqs` has the sequence numbers of jobs that keep their positions in their queues, because
    they have only just become due. The other jobs have waited, and `_entry_positions` moves them.

    `claiming_queue_id` is the id of the queue that is being claimed from, or 0 outside a claim. Only outside
    a claim do waiting jobs take the slots of unstarted jobs of lower priority.
    """
    if not (sorted_names := sorted({*names})):
        return
    if (yield IN_APP_TRANSACTION):
        # This is an application's own PostgreSQL transaction, which can stay open for long and so
        # must not lock the keys. Record a follow-up, which does this work after the commit.
        yield from follow_ups.record("limit", sorted_names)
        return
    keys = yield from lock_limit_keys(sorted_names)
    yield from _fill_free_slots(keys, newly_due_seqs)
    while not claiming_queue_id and (displaced := (yield from _displace(keys))):
        yield from _fill_free_slots(displaced, newly_due_seqs)
    multi_queue_keys = [key for key in keys if key.next_waiting_job and key.spans_queues]
    yield from _add_standbys(multi_queue_keys, newly_due_seqs, claiming_queue_id)
    # Try again shortly for the keys that have a job whose message could not be locked.
    yield from follow_ups.record_retry("limit", [key.name for key in keys if key.skipped_seqs])


def lock_limit_keys(names: Sequence[str]) -> OperationSteps[list[LimitKeyState]]:
    """Locks the keys, deletes their expired slots, and returns the state of each key that has a
    waiting job."""
    now: int = yield GET_TIME
    yield ExecuteMany(DELETE_EXPIRED_SLOTS, [(json.dumps(names), now)])
    row_lists = yield tuple(Statement(SELECT_NEXT_WAITING_JOB, (name,)) for name in names)
    best_row_by_name = {name: rows[0] for name, rows in zip(names, row_lists, strict=True) if rows}
    usages = yield from select_each(SELECT_USAGE, [(name,) for name in best_row_by_name])
    return [
        LimitKeyState(name, usage_row, best_row)
        for (name, best_row), [usage_row] in zip(best_row_by_name.items(), usages, strict=True)
    ]


def select_each(sql: Sql, parameters: Sequence[Row]) -> OperationSteps[list[list[Row]]]:
    """Runs a SELECT once for each set of parameters, and returns the rows of each."""
    return (yield tuple(Statement(sql, each) for each in parameters)) if parameters else []


def _fill_free_slots(
    keys: Sequence[LimitKeyState], in_place: Collection[int]
) -> OperationSteps[None]:
    """Gives out the free slots, and sets each key's `next_waiting_job` to the best job that got no slot."""
    # Read one job for each free slot, plus the skipped jobs, plus one to become `next_waiting_job`.
    while read_limits := {
        key: free_slots + len(key.skipped_seqs) + 1
        for key in keys
        if key.next_waiting_job and (free_slots := key.free_slot_count(key.next_waiting_job)) > 0
    }:
        row_lists = yield from select_each(
            SELECT_WAITING, [(key.name, read_limit) for key, read_limit in read_limits.items()]
        )
        chosen: list[tuple[LimitKeyState, WaitingJob]] = []
        for key, rows in zip(read_limits, row_lists, strict=True):
            jobs = [WaitingJob(*row) for row in rows if row[0] not in key.skipped_seqs]
            # If the read reached its limit, more jobs might be waiting. Hold the last job back as
            # `next_waiting_job`, so that the loop reads again if slots are still free.
            fitting = key.jobs_that_fit(jobs[:-1] if len(rows) == read_limits[key] else jobs)
            chosen += [(key, job) for job in fitting]
            key.next_waiting_job = jobs[len(fitting)] if len(fitting) < len(jobs) else None
        yield from give_slots(chosen, in_place)


def give_slots(chosen: _KeysAndJobs, newly_due_seqs: Collection[int]) -> OperationSteps[None]:
    """Activates the chosen jobs and records their slots. A job that another transaction has locked
    gets no slot. For `newly_due_seqs`, see `assign_slots`."""
    delivery_counts = yield from _activate(chosen, newly_due_seqs, standby=False)
    now: int = yield GET_TIME
    slots = []
    for key, job in chosen:
        if job.seq in delivery_counts:
            key.add_occupied(1)
            if key.lowest_priority is None or job.priority < key.lowest_priority:
                key.lowest_priority = job.priority
            job_columns = (job.per_ms, delivery_counts[job.seq], job.queue_id, job.priority)
            reserved_until = now + SLOT_RESERVATION_MS if job.missed_claim else 0
            slots.append((key.name, job.seq, *job_columns, reserved_until))
    if slots:
        yield ExecuteMany(SET_PHASE, [("open", 0, json.dumps([*delivery_counts]))])
        yield ExecuteMany(INSERT_SLOT, slots)


def _activate(
    chosen: _KeysAndJobs, in_place: Collection[int], *, standby: bool
) -> OperationSteps[dict[int, int]]:
    """Makes the messages of these jobs active, except those that another transaction has locked.
    With `standby`, the messages get the standby mark; otherwise they lose it. For `in_place`, see
    `assign_slots`.

    Returns the delivery counts of the messages that it could lock, by sequence number.
    """
    if not chosen:
        return {}
    rows = yield Statement(LOCK_DEFERRED_OR_ACTIVE, (json.dumps([job.seq for _, job in chosen]),))
    locked_messages = {seq: (state, sort_at) for seq, state, sort_at, _ in rows}
    keep_position: list[int] = []
    to_reposition: dict[tuple[int, int], dict[int, int]] = defaultdict(dict)
    ready_by_queue: Counter[int] = Counter()
    for key, job in chosen:
        if job.seq not in locked_messages:
            key.skipped_seqs.add(job.seq)
            continue
        state, sort_at = locked_messages[job.seq]
        if state == "active" and standby:
            continue  # the job is a standby already
        ready_by_queue[job.queue_id] += 1
        if state == "active" or job.seq in in_place:
            keep_position.append(job.seq)
        else:
            to_reposition[job.queue_id, job.priority][job.seq] = sort_at
    by_sort_at = yield from _entry_positions(to_reposition)
    if keep_position:
        # A minimum `sort_at` of 0 leaves the position unchanged.
        by_sort_at[0] += keep_position
    if by_sort_at:
        yield ExecuteMany(
            ACTIVATE,
            [(int(standby), minimum, json.dumps(seqs)) for minimum, seqs in by_sort_at.items()],
        )
    for queue_id, count in ready_by_queue.items():
        # This wakes receivers after the commit.
        yield MessagesReady(queue_id, count)
    return {seq: deliveries for seq, _, _, deliveries in rows}


def _entry_positions(
    to_reposition: dict[tuple[int, int], dict[int, int]],
) -> OperationSteps[dict[int, list[int]]]:
    """Decides where jobs that have waited for a slot enter their queues.

    `to_reposition` is `{(queue id, priority): {seq: current sort_at}}`. The result maps each new
    minimum `sort_at` to the sequence numbers that get it.

    If these jobs kept their original positions, a key's backlog would delay all later jobs. If they
    went to the end, each would wait for the whole queue. So they let `_JOBS_AHEAD` jobs without a
    limit go first, and enter just ahead of the next such job. If there is none, they go to the end.
    """
    now: int = yield GET_TIME
    by_sort_at: dict[int, list[int]] = defaultdict(list)
    tied_seqs: list[int] = []
    fronts = yield from select_each(SELECT_QUEUE_FRONT, [*to_reposition])
    for sort_at_by_seq, front in zip(to_reposition.values(), fronts, strict=True):
        unlimited_indexes = [
            index for index, (_, _, limit_key) in enumerate(front) if not limit_key
        ]
        entry_at = now
        if len(unlimited_indexes) > _JOBS_AHEAD:
            entry_at = min(front[unlimited_indexes[_JOBS_AHEAD]][1], now)
            # Jobs that were enqueued together have the same `sort_at`. The entering job gets that
            # value too, and would win the tie because it is older. So move the jobs that should
            # precede it ahead by 1 ms.
            if min(sort_at_by_seq.values()) <= entry_at:
                tied_seqs += [
                    seq
                    for seq, sort_at, _ in front[: unlimited_indexes[_JOBS_AHEAD]]
                    if sort_at == entry_at
                ]
        by_sort_at[entry_at] += sort_at_by_seq
    if tied_seqs:
        rows = yield Statement(LOCK_DEFERRED_OR_ACTIVE, (json.dumps(tied_seqs),))
        yield ExecuteMany(MOVE_AHEAD, [(json.dumps([row[0] for row in rows]),)])
    return by_sort_at


def select_unstarted_jobs(
    keys: Sequence[LimitKeyState],
) -> OperationSteps[list[list[UnstartedJob]]]:
    """Returns each key's unstarted jobs, in the order in which they lose their slots."""
    row_lists = yield from select_each(SELECT_UNSTARTED, [(key.name,) for key in keys])
    return [sorted(UnstartedJob(*row) for row in rows) for rows in row_lists]


def revoke_slots(
    losers: Sequence[tuple[LimitKeyState, UnstartedJob]], *, standby: bool
) -> OperationSteps[list[LimitKeyState]]:
    """Takes the slots away from these jobs, unless a concurrent claim has started them. The jobs
    become standbys if `standby` is set, and are deferred otherwise. Returns the keys that gained a
    free slot."""
    if not losers:
        return []
    rows = yield Statement(LOCK_DEFERRED_OR_ACTIVE, (json.dumps([job.seq for _, job in losers]),))
    evicted = {seq for seq, state, _, _ in rows if state == "active"}
    for key, job in losers:
        if job.seq in evicted:
            key.add_occupied(-1)
        else:
            key.skipped_seqs.add(job.seq)
    if evicted:
        seqs = json.dumps([*evicted])
        yield ExecuteMany(SET_STANDBY, [(1, seqs)]) if standby else ExecuteMany(DEFER, [(seqs,)])
        yield ExecuteMany(SET_PHASE, [("limited", 0, seqs)])
        yield ExecuteMany(DELETE_SLOTS, [(seqs,)])
    return [*dict.fromkeys(key for key, job in losers if job.seq in evicted)]


def _displace(keys: Sequence[LimitKeyState]) -> OperationSteps[list[LimitKeyState]]:
    """Frees the slots of unstarted jobs for waiting jobs of higher priority. Returns the keys that
    gained a free slot."""
    keys = [
        key
        for key in keys
        if key.next_waiting_job
        and key.lowest_priority is not None
        and key.next_waiting_job.priority > key.lowest_priority
    ]
    unstarted = {
        key: evictable
        for key, holders in zip(keys, (yield from select_unstarted_jobs(keys)), strict=True)
        if (evictable := [holder for holder in holders if holder.seq not in key.skipped_seqs])
    }
    read_limits = [
        (key.name, len(holders) + len(key.skipped_seqs)) for key, holders in unstarted.items()
    ]
    row_lists = yield from select_each(SELECT_WAITING, read_limits)
    losers = []
    for (key, holders), rows in zip(unstarted.items(), row_lists, strict=True):
        waiting = (WaitingJob(*row) for row in rows if row[0] not in key.skipped_seqs)
        # Pair the worst slot holder with the best waiting job, the second worst with the second
        # best, and so on. A holder loses its slot if its challenger has a higher priority.
        pairs = zip(holders, waiting, strict=False)
        losers += [
            (key, holder) for holder, challenger in pairs if challenger.priority > holder.priority
        ]
    return (yield from revoke_slots(losers, standby=False))


def select_first_waiting_per_queue(keys: Sequence[LimitKeyState]) -> OperationSteps[_KeysAndJobs]:
    """Returns the best waiting job of each queue, for each key."""
    best: list[tuple[LimitKeyState, WaitingJob]] = []
    # For each key, the highest queue id read so far. A key drops out when it has no further queue.
    last_queue_ids = dict.fromkeys(keys, 0)
    while last_queue_ids:
        row_lists = yield from select_each(
            SELECT_FIRST_WAITING_IN_LATER_QUEUES,
            [(key.name, id_) for key, id_ in last_queue_ids.items()],
        )
        next_jobs = [
            (key, WaitingJob(*row))
            for key, rows in zip(last_queue_ids, row_lists, strict=True)
            for row in rows
        ]
        best += next_jobs
        last_queue_ids = {key: job.queue_id for key, job in next_jobs}
    return best


def _add_standbys(
    keys: Sequence[LimitKeyState], in_place: Collection[int], claiming: int
) -> OperationSteps[None]:
    """Makes each queue's best waiting job a standby, if that job could use a slot that an unstarted
    job in another queue holds.

    If a key has such a standby, the unstarted jobs that hold its slots are marked too. Jobs in the
    queue with the id `claiming` are not marked, because the current claim is about to take them.
    """
    unstarted = {
        key: jobs
        for key, jobs in zip(keys, (yield from select_unstarted_jobs(keys)), strict=True)
        if jobs
    }
    holders_by_queue = Counter(
        (key, job.queue_id) for key, jobs in unstarted.items() for job in jobs
    )
    chosen = []
    for key, job in (yield from select_first_waiting_per_queue([*unstarted])):
        slots_in_other_queues = len(unstarted[key]) - holders_by_queue[key, job.queue_id]
        # `free_slot_count` is negative if more slots are in use than this job's own limit allows.
        if slots_in_other_queues and key.free_slot_count(job) + slots_in_other_queues > 0:
            chosen.append((key, job))
    yield from _activate(chosen, in_place, standby=True)
    holders = (job for key in {key for key, _ in chosen} for job in unstarted[key])
    if seqs := [
        job.seq for job in holders if not job.has_standby_mark and job.queue_id != claiming
    ]:
        rows = yield Statement(LOCK_DEFERRED_OR_ACTIVE, (json.dumps(seqs),))
        yield ExecuteMany(
            SET_STANDBY, [(1, json.dumps([row[0] for row in rows if row[1] == "active"]))]
        )
