"""Decides which jobs get the slots of a concurrency or rate limit.

Jobs with the same limit key share a number of *slots*, and a job needs one to run. A free slot goes
to the best waiting job, by priority and then by age. That makes the job's message claimable, so an
ordinary claim does no work for limits. Until the job starts, it can lose the slot in two ways:

- A job of higher priority takes it as soon as that job is waiting.
- A job in another queue takes it if a worker claims from that queue first. To allow this, the best
  waiting job of each queue is a *standby*: its message is active but marked, and a claim that meets
  the mark calls `standbys.take_over`. The jobs that hold the slots get the same mark, because the
  worker may prefer a standby's queue.

The functions here handle all keys together. They yield tuples of statements, which the PostgreSQL
store merges into one.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from mqlite.engine.state import follow_ups
from mqlite.engine.statements import LockKey, Sql
from mqlite.engine.steps import IN_CALLER, NOW, Many, Ready, Row, Statement, Steps
from mqlite.types.jobs import MAX_LIMIT

RESERVED_MS: Final = 1000
"""How long a slot is reserved for a job that a worker has already tried to claim. Without this, the
worker that frees a slot would always claim again first, and starve the workers of other queues."""
_JOBS_AHEAD: Final = 2
"""When a job gets its slot after waiting, it enters its queue behind this many jobs that have no
limit."""
_SEARCH_DEPTH: Final = 64
"""How many messages at the front of a queue are searched for the `_JOBS_AHEAD` jobs."""

_THESE: Final = "seq IN (SELECT value FROM json_each(?))"
_WAITING: Final = "seq, queue_id, priority, concurrency, rate, per_ms, missed"
_OF_KEY: Final = "FROM mqlite_jobs WHERE limit_key = ?1 AND phase = 'limited'"
_TAKEN: Final = "CASE WHEN seq IS NOT NULL THEN {} END"

DELETE_FREE: Final = Sql.advisory(
    """
    DELETE FROM mqlite_slots WHERE limit_key IN (SELECT value FROM json_each(?)) AND free_at <= ?
    """,
    key=LockKey((), each=0, kind="named"),
)
SELECT_USAGE: Final = Sql.no_lock(f"""
    SELECT count(seq), count(*), min({_TAKEN.format("priority")}),
           min({_TAKEN.format("queue_id")}), max({_TAKEN.format("queue_id")})
      FROM mqlite_slots WHERE limit_key = ?1
""")
SELECT_FIRST: Final = Sql.no_lock(f"""
    SELECT {_WAITING}, (SELECT queue_id {_OF_KEY} ORDER BY queue_id LIMIT 1),
           (SELECT queue_id {_OF_KEY} ORDER BY queue_id DESC LIMIT 1)
      {_OF_KEY} ORDER BY priority DESC, seq LIMIT 1
""")
SELECT_NEXT: Final = Sql.no_lock(
    f"SELECT {_WAITING} {_OF_KEY} ORDER BY priority DESC, seq LIMIT ?2"
)
SELECT_NEXT_IN: Final = Sql.no_lock(
    f"SELECT {_WAITING} {_OF_KEY} AND queue_id = ?2 ORDER BY priority DESC, seq LIMIT ?3"
)
_FIRST_AFTER: Final = f"""
    SELECT {_WAITING} {_OF_KEY} AND queue_id > {{}} ORDER BY queue_id, priority DESC, seq LIMIT 1
"""
SELECT_NEXT_QUEUES: Final = Sql.no_lock(
    _FIRST_AFTER.format("?2"),
    postgres=f"""
    WITH RECURSIVE firsts AS (
        ({_FIRST_AFTER.format("?2")})
        UNION ALL
        SELECT next.* FROM firsts, LATERAL ({_FIRST_AFTER.format("firsts.queue_id")}) AS next)
    SELECT * FROM firsts
    """,
)
"""Selects the best waiting job of the next queue by id. On PostgreSQL it covers all further queues;
the SQLite text cannot, because Turso has no recursive queries."""
SELECT_UNSTARTED: Final = Sql.no_lock("""
    SELECT j.priority, -j.seq, j.queue_id, j.queue_name, s.kept_until,
           (SELECT m.standby FROM mqlite_messages AS m WHERE m.seq = s.seq)
      FROM mqlite_slots AS s CROSS JOIN mqlite_jobs AS j ON j.seq = s.seq
     WHERE s.limit_key = ?1 AND s.free_at IS NULL AND s.attempts = (
        SELECT m.delivery_count FROM mqlite_messages AS m
         WHERE m.seq = s.seq AND m.state || '' = 'active')
""")
LOCK_WAITING: Final = Sql.skip_locked(f"""
    SELECT seq, state, sort_at, delivery_count FROM mqlite_messages
     WHERE {_THESE} AND state || '' IN ('deferred', 'active')
""")
SELECT_FRONT: Final = Sql.no_lock(f"""
    SELECT seq, sort_at, (SELECT j.limit_key FROM mqlite_jobs AS j WHERE j.seq = m.seq)
      FROM mqlite_messages AS m
     WHERE queue_id = ?1 AND state = 'active' AND head = 1 AND priority = ?2 AND sort_at > 0
     ORDER BY sort_at, seq LIMIT {_SEARCH_DEPTH}
""")
MOVE_AHEAD: Final = Sql.write(f"UPDATE mqlite_messages SET sort_at = sort_at - 1 WHERE {_THESE}")
ACTIVATE: Final = Sql.write(f"""
    UPDATE mqlite_messages SET state = 'active', standby = ?, sort_at = max(sort_at, ?) WHERE {_THESE}
""")
SET_STANDBY: Final = Sql.write(f"UPDATE mqlite_messages SET standby = ? WHERE {_THESE}")
SET_ASIDE: Final = Sql.write(
    f"UPDATE mqlite_messages SET state = 'deferred', standby = 0 WHERE {_THESE}"
)
SET_PHASE: Final = Sql.write(f"UPDATE mqlite_jobs SET phase = ?, missed = ? WHERE {_THESE}")
INSERT_SLOT: Final = Sql.write("""
    INSERT INTO mqlite_slots (limit_key, seq, per_ms, attempts, queue_id, priority, kept_until)
    VALUES (?, ?, ?, ?, ?, ?, ?)
""")
DELETE_SLOTS: Final = Sql.write(f"DELETE FROM mqlite_slots WHERE {_THESE} AND seq IS NOT NULL")


class WaitingJob(NamedTuple):
    seq: int
    queue_id: int
    priority: int
    concurrency: int
    rate: int
    per_ms: int
    missed: int


class UnstartedJob(NamedTuple):
    """A job that has a slot but has not started. Sorting puts the job that should lose its slot
    first at the front."""

    priority: int
    negative_seq: int
    queue_id: int
    queue_name: str
    kept_until: int
    marked: int

    @property
    def seq(self) -> int:
        return -self.negative_seq


class KeyState:
    """The slots of one key, and the best job that waits for one."""

    def __init__(self, name: str, usage: Row, first: Row) -> None:
        self.name = name
        self.taken: int = usage[0]
        self.recent: int = usage[1]
        """The slots that count toward a rate limit: those that are taken, and those whose attempts
        ended within the period."""
        self.lowest_priority: int | None = usage[2]
        self.spans_queues = len({*usage[3:], *first[-2:]} - {None}) > 1
        self.next: WaitingJob | None = WaitingJob(*first[:-2])
        self.skipped: set[int] = set()
        """The jobs that were skipped because another transaction has locked them."""

    def free_for(self, job: WaitingJob) -> int:
        """Returns how many slots are free, according to the limit that this job was enqueued
        with."""
        by_rate = job.rate - self.recent if job.rate else MAX_LIMIT
        return min((job.concurrency or MAX_LIMIT) - self.taken, by_rate)

    def fitting(self, jobs: Sequence[WaitingJob]) -> Sequence[WaitingJob]:
        """Returns the longest prefix of `jobs` for which there are free slots."""
        full = (number for number, job in enumerate(jobs) if self.free_for(job) <= number)
        return jobs[: next(full, len(jobs))]

    def count(self, slots: int) -> None:
        self.taken += slots
        self.recent += slots


_JobsOfKeys = Sequence[tuple[KeyState, WaitingJob]]


def admit(
    names: Iterable[str], in_place: Collection[int] = (), *, claiming: int = 0
) -> Steps[None]:
    """Gives the slots of these keys to the jobs that should have them.

    `in_place` has the sequence numbers of jobs that have only just become ready, and so keep their
    positions in their queues. `claiming` is the id of the queue that the caller is claiming from;
    its jobs keep their slots.
    """
    if not (wanted := sorted({*names})):
        return
    if (yield IN_CALLER):
        yield from follow_ups.record("limit", wanted)
        return
    keys = yield from lock_keys(wanted)
    yield from _fill(keys, in_place)
    while not claiming and (displaced := (yield from _displace(keys))):
        yield from _fill(displaced, in_place)
    spanning = [key for key in keys if key.next and key.spans_queues]
    yield from _add_standbys(spanning, in_place, claiming)
    yield from follow_ups.retry("limit", [key.name for key in keys if key.skipped])


def lock_keys(names: Sequence[str]) -> Steps[list[KeyState]]:
    """Locks the keys, deletes their expired slots, and returns the state of each key that has a
    waiting job."""
    now: int = yield NOW
    yield Many(DELETE_FREE, [(json.dumps(names), now)])
    firsts = yield tuple(Statement(SELECT_FIRST, (name,)) for name in names)
    waiting = {name: rows[0] for name, rows in zip(names, firsts, strict=True) if rows}
    usages = yield from select_each(SELECT_USAGE, [(name,) for name in waiting])
    return [
        KeyState(name, usage, first)
        for (name, first), [usage] in zip(waiting.items(), usages, strict=True)
    ]


def select_each(sql: Sql, parameters: Sequence[Row]) -> Steps[list[list[Row]]]:
    """Runs a SELECT once for each set of parameters, and returns the rows of each."""
    return (yield tuple(Statement(sql, each) for each in parameters)) if parameters else []


def _fill(keys: Sequence[KeyState], in_place: Collection[int]) -> Steps[None]:
    """Gives out the free slots, and sets each key's `next` to the best job that got none."""
    while sizes := {
        key: free + len(key.skipped) + 1
        for key in keys
        if key.next and (free := key.free_for(key.next)) > 0
    }:
        found = yield from select_each(
            SELECT_NEXT, [(key.name, size) for key, size in sizes.items()]
        )
        chosen: list[tuple[KeyState, WaitingJob]] = []
        for key, rows in zip(sizes, found, strict=True):
            jobs = [WaitingJob(*row) for row in rows if row[0] not in key.skipped]
            fitting = key.fitting(jobs[:-1] if len(rows) == sizes[key] else jobs)
            chosen += [(key, job) for job in fitting]
            key.next = jobs[len(fitting)] if len(fitting) < len(jobs) else None
        yield from give_slots(chosen, in_place)


def give_slots(chosen: _JobsOfKeys, in_place: Collection[int]) -> Steps[None]:
    deliveries = yield from _activate(chosen, in_place, standby=False)
    now: int = yield NOW
    slots = []
    for key, job in chosen:
        if job.seq in deliveries:
            key.count(1)
            if key.lowest_priority is None or job.priority < key.lowest_priority:
                key.lowest_priority = job.priority
            slot = (job.per_ms, deliveries[job.seq], job.queue_id, job.priority)
            slots.append((key.name, job.seq, *slot, job.missed and now + RESERVED_MS))
    if slots:
        yield Many(SET_PHASE, [("open", 0, json.dumps([*deliveries]))])
        yield Many(INSERT_SLOT, slots)


def _activate(
    chosen: _JobsOfKeys, in_place: Collection[int], *, standby: bool
) -> Steps[dict[int, int]]:
    """Makes the messages of these jobs active, except those that another transaction has locked.
    Returns the delivery counts of the messages that it could lock, by sequence number."""
    if not chosen:
        return {}
    rows = yield Statement(LOCK_WAITING, (json.dumps([job.seq for _, job in chosen]),))
    found = {seq: (state, sort_at) for seq, state, sort_at, _ in rows}
    staying: list[int] = []
    moving: dict[tuple[int, int], dict[int, int]] = defaultdict(dict)
    ready: Counter[int] = Counter()
    for key, job in chosen:
        if job.seq not in found:
            key.skipped.add(job.seq)
            continue
        state, sort_at = found[job.seq]
        if state == "active" and standby:
            continue
        ready[job.queue_id] += 1
        if state == "active" or job.seq in in_place:
            staying.append(job.seq)
        else:
            moving[job.queue_id, job.priority][job.seq] = sort_at
    places = yield from _places(moving)
    if staying:
        places[0] += staying
    if places:
        yield Many(ACTIVATE, [(int(standby), at, json.dumps(seqs)) for at, seqs in places.items()])
    for queue_id, number in ready.items():
        yield Ready(queue_id, number)
    return {seq: deliveries for seq, _, _, deliveries in rows}


def _places(moving: dict[tuple[int, int], dict[int, int]]) -> Steps[dict[int, list[int]]]:
    """Decides where jobs that have waited for a slot enter their queues. `moving` has their current
    `sort_at`, by queue and priority. The result maps each new minimum `sort_at` to the jobs that
    get it.

    At their original positions, a key's backlog would keep all later jobs waiting. At the end of
    the queue, each of its jobs would wait for a whole backlog of other jobs. So a job enters behind
    the first `_JOBS_AHEAD` jobs without a limit, and behind any limited jobs before the next such job.
    """
    now: int = yield NOW
    places: dict[int, list[int]] = defaultdict(list)
    tied: list[int] = []
    fronts = yield from select_each(SELECT_FRONT, [*moving])
    for jobs, front in zip(moving.values(), fronts, strict=True):
        plain = [index for index, (_, _, limit_key) in enumerate(front) if not limit_key]
        at = now
        if len(plain) > _JOBS_AHEAD:
            at = min(front[plain[_JOBS_AHEAD]][1], now)
            # The jobs of one batch have the same `sort_at`, and the waiting job would win that tie
            # because it is older. So move the jobs that should precede it ahead by 1 ms.
            if min(jobs.values()) <= at:
                tied += [seq for seq, sort_at, _ in front[: plain[_JOBS_AHEAD]] if sort_at == at]
        places[at] += jobs
    if tied:
        rows = yield Statement(LOCK_WAITING, (json.dumps(tied),))
        yield Many(MOVE_AHEAD, [(json.dumps([row[0] for row in rows]),)])
    return places


def unstarted_jobs(keys: Sequence[KeyState]) -> Steps[list[list[UnstartedJob]]]:
    found = yield from select_each(SELECT_UNSTARTED, [(key.name,) for key in keys])
    return [sorted(UnstartedJob(*row) for row in rows) for rows in found]


def evict(
    losers: Sequence[tuple[KeyState, UnstartedJob]], *, standby: bool
) -> Steps[list[KeyState]]:
    """Takes the slots away from these jobs, unless a concurrent claim has started them. Returns the
    keys that gained a free slot."""
    if not losers:
        return []
    rows = yield Statement(LOCK_WAITING, (json.dumps([job.seq for _, job in losers]),))
    evicted = {seq for seq, state, _, _ in rows if state == "active"}
    for key, job in losers:
        if job.seq in evicted:
            key.count(-1)
        else:
            key.skipped.add(job.seq)
    if evicted:
        seqs = json.dumps([*evicted])
        yield Many(SET_STANDBY, [(1, seqs)]) if standby else Many(SET_ASIDE, [(seqs,)])
        yield Many(SET_PHASE, [("limited", 0, seqs)])
        yield Many(DELETE_SLOTS, [(seqs,)])
    return [*dict.fromkeys(key for key, job in losers if job.seq in evicted)]


def _displace(keys: Sequence[KeyState]) -> Steps[list[KeyState]]:
    """Frees the slots of unstarted jobs for waiting jobs of higher priority."""
    keys = [
        key
        for key in keys
        if key.next and key.lowest_priority is not None and key.next.priority > key.lowest_priority
    ]
    unstarted = {
        key: free
        for key, jobs in zip(keys, (yield from unstarted_jobs(keys)), strict=True)
        if (free := [job for job in jobs if job.seq not in key.skipped])
    }
    sizes = [(key.name, len(jobs) + len(key.skipped)) for key, jobs in unstarted.items()]
    found = yield from select_each(SELECT_NEXT, sizes)
    losers = []
    for (key, jobs), rows in zip(unstarted.items(), found, strict=True):
        waiting = (WaitingJob(*row) for row in rows if row[0] not in key.skipped)
        pairs = zip(jobs, waiting, strict=False)
        losers += [(key, job) for job, other in pairs if other.priority > job.priority]
    return (yield from evict(losers, standby=False))


def best_of_queues(keys: Sequence[KeyState]) -> Steps[_JobsOfKeys]:
    """Returns the best waiting job of each queue, for each key."""
    best: list[tuple[KeyState, WaitingJob]] = []
    after = dict.fromkeys(keys, 0)
    while after:
        found = yield from select_each(
            SELECT_NEXT_QUEUES, [(key.name, id_) for key, id_ in after.items()]
        )
        more = [
            (key, WaitingJob(*row)) for key, rows in zip(after, found, strict=True) for row in rows
        ]
        best += more
        after = {key: job.queue_id for key, job in more}
    return best


def _add_standbys(
    keys: Sequence[KeyState], in_place: Collection[int], claiming: int
) -> Steps[None]:
    """Makes a queue's best waiting job a standby, if an unstarted job in another queue holds a slot
    that it could use."""
    unstarted = {
        key: jobs for key, jobs in zip(keys, (yield from unstarted_jobs(keys)), strict=True) if jobs
    }
    holding = Counter((key, job.queue_id) for key, jobs in unstarted.items() for job in jobs)
    chosen = []
    for key, job in (yield from best_of_queues([*unstarted])):
        in_other_queues = len(unstarted[key]) - holding[key, job.queue_id]
        if in_other_queues and key.free_for(job) + in_other_queues > 0:
            chosen.append((key, job))
    yield from _activate(chosen, in_place, standby=True)
    contested = (job for key in {key for key, _ in chosen} for job in unstarted[key])
    if seqs := [job.seq for job in contested if not job.marked and job.queue_id != claiming]:
        rows = yield Statement(LOCK_WAITING, (json.dumps(seqs),))
        yield Many(SET_STANDBY, [(1, json.dumps([row[0] for row in rows if row[1] == "active"]))])
