"""Counts what a weighted key has in use. Everything is counted from the slots, so no counter can leak."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from copy import copy
from typing import Final, NamedTuple

from mqlite.engine import lookups, markers
from mqlite.engine.state.limits import slot_queries
from mqlite.engine.state.limits.slot_queries import LimitKeyState, Override, WaitingJob
from mqlite.engine.statements import Sql, dialects, in_list, no_index, no_text_index
from mqlite.engine.steps import ExecuteMany, OperationSteps, Row, Statement, bind, fetch

_SHARE_OF_SLOT: Final = (
    "coalesce((SELECT o.share FROM mqlite_job_limits AS o WHERE o.seq = s.seq), '')"
)
_COST_OF_SLOT: Final = f"""coalesce((SELECT c.cost FROM mqlite_slot_costs AS c WHERE c.id = s.id),
    CASE WHEN s.per_ms = 0 AND {no_index("s.id")} = (
        SELECT o.started_slot FROM mqlite_job_limits AS o WHERE o.seq = s.seq) THEN 0 ELSE 1 END)"""
"""A slot whose start another row counts has no cost of its own; see `starts.py`."""
IS_ORPHANED_SQL: Final = """NOT EXISTS (SELECT 1 FROM mqlite_slots AS s WHERE s.id = mqlite_slot_costs.id)
    AND NOT EXISTS (SELECT 1 FROM mqlite_used_rates AS u WHERE u.slot_id = mqlite_slot_costs.id)"""

SUM_COSTS: Final = Sql.no_lock(f"""
    SELECT coalesce(sum({_COST_OF_SLOT}), 0) FROM mqlite_slots AS s
     WHERE s.limit_key = :key AND coalesce(s.free_at - :now, 1) > 0
""")
_JOINED: Final = dialects("group_concat", postgres="string_agg")
SELECT_SHARES_OF_SLOTS: Final = Sql.no_lock(f"""
    SELECT {_JOINED}({_SHARE_OF_SLOT} || :separator, ''), {_JOINED}(CAST(coalesce(
               (SELECT c.share_concurrency FROM mqlite_job_costs AS c WHERE c.seq = s.seq), 0) AS TEXT), ',')
      FROM mqlite_slots AS s WHERE s.limit_key = :key AND {no_index("s.seq")} > 0
""")
"""Selects the holders' shares and caps as two texts, which is much faster than a row for each."""
SELECT_HOLDERS: Final = Sql.no_lock(f"""
    SELECT m.seq, m.queue_id, m.priority, {_SHARE_OF_SLOT}, {_COST_OF_SLOT}, {markers.reserved_until_sql("s.")}, m.standby
      FROM mqlite_slots AS s {lookups.join("mqlite_messages AS m", "m.seq = s.seq")}
     WHERE s.limit_key = ? AND s.free_at IS NULL AND {no_text_index("m.state")} = 'active'
       AND s.attempts = m.delivery_count
""")
SELECT_CANDIDATES: Final = Sql.no_lock(f"""
    SELECT j.seq, j.queue_id, j.priority, j.concurrency, j.rate, j.per_ms, j.missed,
           (SELECT o.share FROM mqlite_job_limits AS o WHERE o.seq = j.seq), c.quota, c.cost, c.share_concurrency
      FROM mqlite_jobs AS j {lookups.join("mqlite_job_costs AS c", "c.seq = j.seq", left=True)}
     WHERE {in_list("j.seq")} AND {no_text_index("j.phase")} = 'limited'
""")
CHARGE: Final = Sql.write("""
    INSERT INTO mqlite_slot_costs (id, cost) SELECT id, ? FROM mqlite_slots WHERE seq = ? AND seq IS NOT NULL
    ON CONFLICT (id) DO UPDATE SET cost = excluded.cost
""")
SELECT_HELD: Final = Sql.no_lock(
    f"SELECT limit_key, per_ms, id FROM mqlite_slots WHERE {in_list('seq')} AND seq IS NOT NULL"
)
MOVE_CHARGE: Final = Sql.write("UPDATE mqlite_slot_costs SET id = ? WHERE id = ?")


class WeightedJob(NamedTuple):
    """A waiting job, with the numbers that apply to it under its key's override."""

    job: WaitingJob
    share: str
    cost: int
    quota: int
    cap: int
    per_ms: int


class WeightedHolder(NamedTuple):
    """An unstarted job."""

    seq: int
    queue_id: int
    priority: int
    share: str
    cost: int
    reserved_until_ms: int
    has_standby_flag: int


class Usage:
    """A copy of a key's state, on which changes can be tried."""

    def __init__(self, key: LimitKeyState) -> None:
        self._key = copy(key)
        self.slots_by_share: Counter[str] = Counter()
        self.cost = 0
        self._has_read_cost = False

    def read_shares(self) -> OperationSteps[set[str]]:
        """Call this first. Returns the shares that have reached the cap of one of their holders."""
        key, held = self._key, self.slots_by_share
        if not key.occupied_slots:
            return set()
        [(names, caps)] = yield bind(SELECT_SHARES_OF_SLOTS, key=key.name, separator="\n")
        if not caps:
            return set()
        held.update(shares := names.split("\n")[:-1])
        common_cap = key.override and key.override.share_concurrency
        pairs = zip(shares, json.loads(f"[{caps}]"), strict=True)
        return {share for share, cap in pairs if 0 < (common_cap or cap) <= held[share]}

    def read_for(self, candidate: WeightedJob) -> OperationSteps[None]:
        """Adds the stored cost to the changes that were tried so far, once a job needs it."""
        if candidate.quota and not self._has_read_cost:
            self._has_read_cost = True
            self.cost += yield from sum_costs(self._key.name, self._key.now)

    def find_bound(self, candidate: WeightedJob) -> str:
        """Returns the option that keeps the job from a slot, or ""."""
        job, share, cost, quota, cap, _ = candidate
        if 0 < cap <= self.slots_by_share[share]:
            return "share_concurrency"
        # A job that costs more than a lowered quota runs alone in an empty period.
        if quota and self.cost + min(cost, quota) > quota:
            return "quota"
        by_concurrency, by_rate = self._key.free_slot_counts(job)
        return "concurrency" if by_concurrency <= 0 else "rate" if by_rate <= 0 else ""

    def count(self, job: WeightedJob | WeightedHolder, sign: int) -> None:
        self.slots_by_share[job.share] += sign
        self.cost += sign * job.cost
        self._key.occupied_slots += sign
        self._key.slots_in_rate_period += sign * bool(job.cost)

    def make_room(
        self, candidate: WeightedJob, holders: Sequence[WeightedHolder]
    ) -> list[WeightedHolder]:
        """Removes as many of these holders as the job needs, and returns them. If all are too few,
        it removes none."""
        removed: dict[WeightedHolder, None] = {}
        for holder in holders:
            if holder.share == candidate.share and self.is_capped(candidate):
                removed[holder] = None
                self.count(holder, -1)
        for holder in () if self.is_capped(candidate) else holders:
            if not self.find_bound(candidate):
                break
            if holder not in removed:
                removed[holder] = None
                self.count(holder, -1)
        if not self.find_bound(candidate):
            return [*removed]
        for holder in removed:
            self.count(holder, 1)
        return []

    def is_capped(self, candidate: WeightedJob) -> bool:
        return self.find_bound(candidate) == "share_concurrency"


def sum_costs(key: str, now: int) -> OperationSteps[int]:
    [(total,)] = yield bind(SUM_COSTS, key=key, now=now)
    return int(total)


def read_holders(key: LimitKeyState) -> OperationSteps[list[WeightedHolder]]:
    """Returns the unstarted jobs, in the order in which they lose their slots."""
    holders = yield from fetch(WeightedHolder, SELECT_HOLDERS, key.name)
    return sorted(holders, key=lambda each: (each.priority, -each.seq))


def read_candidates(
    key: LimitKeyState, seqs: Iterable[int]
) -> OperationSteps[dict[int, WeightedJob]]:
    """Returns those of the jobs that wait for a slot."""
    override, found = key.override or Override(), {}
    rows = yield Statement(SELECT_CANDIDATES, (json.dumps([*seqs]),))
    for *columns, share, quota, cost, cap in rows:
        job = WaitingJob(*columns)
        numbers = override.quota or quota or 0, override.share_concurrency or cap or 0
        found[job.seq] = WeightedJob(
            job, share or "", cost or 1, *numbers, override.period_ms(job.per_ms)
        )
    return found


def charge(admitted: Iterable[WeightedJob]) -> OperationSteps[None]:
    if rows := [(each.cost, each.job.seq) for each in admitted if each.cost > 1]:
        yield ExecuteMany(CHARGE, rows)


def move_to_starts(seqs_json: str, start_rows: Sequence[Row]) -> OperationSteps[None]:
    """Moves the costs of these jobs' slots to the rows that count their starts. The new rows of one
    key and period are interchangeable, so sorting pairs them."""
    held = sorted((yield Statement(SELECT_HELD, (seqs_json,))))
    starts = sorted((key, free_at, id_) for free_at, id_, key, *_ in start_rows)
    start_ids = [id_ for _key, _free_at, id_ in starts]
    slot_ids = [id_ for _key, _per_ms, id_ in held]
    moves = [*zip(start_ids, slot_ids, strict=True)]
    yield ExecuteMany(MOVE_CHARGE, moves)


def explain_wait(name: str, seq: int) -> OperationSteps[str]:
    """Returns `Job.limited_by`."""
    keys, _ = yield from slot_queries.read_limit_keys([name])
    if not keys or not (candidate := (yield from read_candidates(keys[0], [seq])).get(seq)):
        return ""
    usage = Usage(keys[0])
    yield from usage.read_shares()
    yield from usage.read_for(candidate)
    return usage.find_bound(candidate) or "turn"
