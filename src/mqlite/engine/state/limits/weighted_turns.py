"""Orders the waiting jobs of a weighted key, so that its shares get equal cost.

Each priority has a *clock*. A share's turn is the clock when it arrived or was last served, plus the
cost of its next job. The lowest turn is served next, and advances the clock to it. So no share saves
up turns or owes any.

The clock also advances by the quota that goes unused. Otherwise a stream of tiny jobs could keep a
large one waiting for hours, although the quota has room for it.
"""

from __future__ import annotations

import heapq
import json
from collections import defaultdict, deque
from collections.abc import Collection, Sequence
from typing import Final

from mqlite.engine import lookups
from mqlite.engine.state.limits import costs, shares, slot_queries
from mqlite.engine.state.limits.costs import Usage, WeightedJob
from mqlite.engine.state.limits.shares import Share
from mqlite.engine.state.limits.slot_queries import LimitKeyState
from mqlite.engine.statements import Sql, dialects, no_index
from mqlite.engine.steps import ExecuteMany, OperationSteps, Statement, bind, operation
from mqlite.types.limits import MAX_PRIORITY

_MAX_CAPPED_TO_READ: Final = 4
_COMPARED_SHARES: Final = 100
"""Among so many shares, equal turns go by arrival. No index has that order."""

_LEFT_OUT: Final = dialects(
    "SELECT value FROM json_each(:left_out)",
    postgres="SELECT jsonb_array_elements_text(:left_out::text::jsonb)",
)
"""PostgreSQL hashes this, but would search the array of `in_list` again for each row."""
SELECT_LINES: Final = Sql.no_lock(f"""
    SELECT priority, turn, share FROM (
        SELECT priority, turn, share FROM mqlite_share_turns
         WHERE limit_key = :key AND queue_id = :queue_id AND share NOT IN ({_LEFT_OUT})
         ORDER BY priority DESC, turn LIMIT :compared) AS t
     ORDER BY priority DESC, turn, (
        SELECT e.seq FROM mqlite_share_jobs AS e WHERE {lookups.leads_order("e.limit_key", ":key", "text")}
           AND e.queue_id = :queue_id AND e.priority = t.priority AND e.share = t.share
         {lookups.by_seq("e.", first="limit_key")} LIMIT 1) LIMIT :limit
""")
SELECT_OLDEST_JOBS: Final = Sql.no_lock("""
    SELECT seq, priority FROM mqlite_jobs
     WHERE limit_key = :key AND phase = 'limited' AND queue_id = :queue_id AND priority <= :priority
     ORDER BY priority DESC, seq LIMIT :limit
""")
SELECT_CLOCKS: Final = Sql.no_lock("""
    SELECT k.priority, k.turn, k.unused, k.per_ms, k.updated_at, (
        SELECT t.turn FROM mqlite_share_turns AS t
         WHERE t.limit_key = k.limit_key AND t.queue_id = 0 AND t.priority = k.priority ORDER BY t.turn DESC LIMIT 1)
      FROM mqlite_share_clocks AS k WHERE k.limit_key = ?
""")
SET_CLOCK: Final = Sql.insert("""
    INSERT INTO mqlite_share_clocks (limit_key, priority, turn, unused, per_ms, updated_at)
    VALUES (:key, :priority, :turn, :unused, :per_ms, :now)
    ON CONFLICT (limit_key, priority) DO UPDATE
    SET turn = excluded.turn, unused = excluded.unused, per_ms = excluded.per_ms, updated_at = excluded.updated_at
""")
SET_TURNS_OF_SHARE: Final = Sql.write(
    f"UPDATE mqlite_share_turns SET turn = :turn WHERE share = :share AND limit_key = :key AND {no_index('priority')} = :priority"
)
_IS_IDLE: Final = """(SELECT t.turn FROM mqlite_share_turns AS t WHERE t.limit_key = mqlite_share_clocks.limit_key
    AND t.queue_id = 0 AND t.priority = mqlite_share_clocks.priority ORDER BY t.turn LIMIT 1) IS NULL"""
SELECT_IDLE_CLOCKS: Final = Sql.no_lock(
    f"SELECT limit_key FROM mqlite_share_clocks WHERE limit_key > ? AND {_IS_IDLE} ORDER BY limit_key LIMIT 500"
)
DELETE_IDLE_CLOCKS: Final = Sql.write(
    f"DELETE FROM mqlite_share_clocks WHERE limit_key = ? AND {_IS_IDLE}"
)

_Order = tuple[int, int, int, int]
"""The rank of a queue, the negated priority, the turn, and the `seq` of a job."""


class ReadAgain(Exception):
    """The shares that were read are too few, or their entries were out of date."""


class Turns:
    """Hands out a key's waiting jobs in turn. A *line* is a share's jobs in one queue and priority."""

    def __init__(self, key: LimitKeyState, usage: Usage, page_size: int) -> None:
        self._key = key
        self._usage = usage
        self._page_size = page_size
        self._clocks: dict[int, int] = {}
        self._turns: dict[tuple[int, str], int] = {}
        """By priority and share."""
        self._served: set[tuple[int, str]] = set()
        self._last_seen: dict[int, WeightedJob] = {}
        """By priority, the job whose numbers the clock follows."""
        self._heap: list[tuple[_Order, Share, bool]] = []
        """The lines. An item with True instead marks the place where a queue's page ends."""
        self._jobs: dict[Share, deque[WeightedJob]] = defaultdict(deque)
        self._read_counts: dict[Share, int] = {}
        self._complete: set[Share] = set()
        self.closed_queues: set[int] = set()
        """The queues whose further jobs the caller does not want."""

    def read(self, ranks: dict[int, int], contested: Collection[str]) -> OperationSteps[None]:
        """Reads the lines of these queues; a lower rank goes first.

        If many shares are at their cap, it leaves out those that are not `contested`. A job that
        brings a higher cap then waits until one job of its share has ended.
        """
        key = self._key
        yield from self._read_clocks()
        capped = (yield from self._usage.read_shares()).difference(contested)
        left_out = json.dumps(sorted(capped) if len(capped) > _MAX_CAPPED_TO_READ else [])
        for queue_id, rank in ranks.items():
            if not self._clocks:
                yield from self._add_each_priority(queue_id)
            rows = yield bind(
                SELECT_LINES,
                key=key.name,
                queue_id=queue_id,
                left_out=left_out,
                compared=max(self._page_size, _COMPARED_SHARES),
                limit=self._page_size,
            )
            for priority, turn, share in rows:
                line = Share(key.name, queue_id, priority, share)
                self._turns[priority, share] = min(turn, self._turns.get((priority, share), turn))
                self._heap.append(((rank, -priority, turn, 0), line, False))
            if len(rows) == self._page_size:
                self._heap.append(((rank, -priority, turn + 1, -1), line, True))
        heapq.heapify(self._heap)

    def _read_clocks(self) -> OperationSteps[None]:
        rows = yield Statement(SELECT_CLOCKS, (self._key.name,))
        for priority, turn, unused, per_ms, updated_at, last_turn in rows:
            gain = unused * (self._key.now - updated_at) // per_ms if unused else 0
            self._clocks[priority] = max(turn, min(turn + gain, last_turn or 0))

    def _add_each_priority(self, queue_id: int) -> OperationSteps[None]:
        """Jobs that were waiting before their key had shares have no entries yet."""
        priority = MAX_PRIORITY
        while found := (yield from self._add_oldest(queue_id, priority, 1)):
            priority = found[0] - 1

    def _add_oldest(self, queue_id: int, priority: int, count: int) -> OperationSteps[list[int]]:
        name = self._key.name
        rows = yield bind(
            SELECT_OLDEST_JOBS, key=name, queue_id=queue_id, priority=priority, limit=count
        )
        yield from shares.update([name], [seq for seq, _ in rows])
        return [priority for _, priority in rows]

    def peek(self) -> OperationSteps[WeightedJob | None]:
        """Returns the job whose turn it is. Raises ReadAgain."""
        while self._heap:
            order, line, ends_page = self._heap[0]
            if line.queue_id in self.closed_queues:
                self.skip_line()
            elif ends_page:
                raise ReadAgain
            elif self._needs_jobs(line):
                yield from self._read_jobs_near(line)
            elif not (jobs := self._jobs[line]):
                self.skip_line()
            else:
                current = *order[:2], self._turns[line.priority, line.share], jobs[0].job.seq
                if current == order:
                    self._last_seen[line.priority] = jobs[0]
                    self._clocks.setdefault(line.priority, order[2] - jobs[0].cost)
                    yield from self._usage.read_for(jobs[0])
                    return jobs[0]
                heapq.heapreplace(self._heap, (current, line, False))
        return None

    def skip_line(self) -> None:
        heapq.heappop(self._heap)

    def serve(self) -> None:
        """Ends the turn of the job from `peek`."""
        (_, _, turn, _), line, _ = self._heap[0]
        jobs, share = self._jobs[line], (line.priority, line.share)
        served = jobs.popleft()
        clock = self._clocks[line.priority] = max(self._clocks[line.priority], turn)
        self._turns[share] = clock + (jobs[0] if jobs else served).cost
        self._served.add(share)

    def _needs_jobs(self, line: Share) -> bool:
        """`serve` needs the cost of the second job."""
        return len(self._jobs[line]) < 2 and line not in self._complete

    def _read_jobs_near(self, first: Share) -> OperationSteps[None]:
        """Reads more of this line, and of the next ones. Each read is larger than the last."""
        count = self._read_counts.get(first, 0)
        turn = self._heap[0][0][:3]
        nearest = heapq.nsmallest(1 + 3 * len(self._read_counts), self._heap)
        tied = (each for each in self._heap if each[0][:3] == turn)
        lines = {
            line: None
            for _, line, _ in (*nearest, *tied)
            if self._needs_jobs(line) and self._read_counts.get(line, 0) == count
        }
        yield from self._read_jobs([*lines], count, max(4 * count, 3))

    def _read_jobs(self, lines: Sequence[Share], start: int, end: int) -> OperationSteps[None]:
        key = self._key
        for line in lines:
            if not line.share:
                yield from self._add_oldest(line.queue_id, line.priority, end)
        oldest = yield from shares.read_oldest(lines, end)
        wanted = {seq: line for line in lines for seq in oldest[line][start:]}
        found = yield from costs.read_candidates(key, wanted)
        if stale := [
            seq
            for seq, line in wanted.items()
            if seq not in found or found[seq].job[1:3] != (line.queue_id, line.priority)
        ]:
            more = yield from shares.read_oldest([*{wanted[seq] for seq in stale}], self._page_size)
            yield from shares.update([key.name], {*stale}.union(*more.values()))
            raise ReadAgain
        yield from slot_queries.skip_locked_ahead(key, wanted)
        for seq, line in wanted.items():
            if seq not in key.skipped_seqs:
                self._jobs[line].append(found[seq])
        self._read_counts |= dict.fromkeys(lines, end)
        self._complete.update(line for line in lines if len(oldest[line]) < end)

    def save(self) -> OperationSteps[None]:
        name, now, used = self._key.name, self._key.now, self._usage.cost
        if turns := [
            SET_TURNS_OF_SHARE.bind(turn=self._turns[at, share], share=share, key=name, priority=at)
            for at, share in self._served
        ]:
            yield ExecuteMany(SET_TURNS_OF_SHARE, turns)
        if clocks := [
            SET_CLOCK.bind(
                key=name,
                priority=at,
                turn=self._clocks[at],
                unused=job.quota and max(job.quota - used, 0),
                per_ms=job.per_ms,
                now=now,
            )
            for at, job in self._last_seen.items()
        ]:
            yield ExecuteMany(SET_CLOCK, clocks)


@operation(try_without_write_lock=True)
def forget_idle_clocks(after_key: str) -> OperationSteps[str]:
    """Returns where to continue, or "" at the end."""
    if not (rows := (yield Statement(SELECT_IDLE_CLOCKS, (after_key,)))):
        return ""
    names = sorted({name for (name,) in rows})
    yield slot_queries.lock_and_expire(names, now=0)
    yield ExecuteMany(DELETE_IDLE_CLOCKS, [(name,) for name in names])
    [last_name] = rows[-1]
    return str(last_name)
