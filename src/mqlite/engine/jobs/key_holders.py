"""Finds the stored jobs that have the same unique keys as a batch of new jobs.

A job *holds* its unique key until it ends. A new job with the same key is usually a duplicate, and
the holder is then its *original*. `unique_jobs` uses this lookup to drop the duplicates. A
*debounced* duplicate also postpones its original, provided that the original has not started.

Two jobs can have the same key without being duplicates, so a key may be stored with a suffix. The
key "report" is stored as:

- "report" in the usual case.
- "report<tab><job id>" if another job already holds "report", but is not the original. For example,
  that job has started, so it is too late to postpone it.
- "report<newline><digest>" if the job is a *dependent*: it runs after other jobs, its
  *predecessors*. The digest is a hash of their ids.

These forms sort next to each other, so the lookups read ranges of stored keys.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final

from mqlite.engine.catalog import Queue
from mqlite.engine.jobs.debouncing import debounce_delay_ms
from mqlite.engine.jobs.unique_keys import (
    CHAR_AFTER_SEPARATORS,
    DIGEST_SEPARATOR,
    KeyHolder,
    UniqueKey,
    key_with_predecessor_digest,
    lock_keys_statement,
)
from mqlite.engine.state.jobs import waits
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    OperationSteps,
    Statement,
)
from mqlite.types.jobs import OutJob

_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"
_SELECT_HOLDERS_IN_RANGE: Final = """
    SELECT seq, job_id, unique_key, enqueued_at, waiting_for = 0 AND (
            SELECT n.seq FROM mqlite_jobs AS n
             WHERE n.debounce_key = ?2 AND n.debounce_key <> '' AND n.queue_id = ?1 AND n.seq > j.seq
             ORDER BY n.seq LIMIT 1) IS NULL
      FROM mqlite_jobs AS j
     WHERE queue_id = ?1 AND unique_key >= ?2 AND unique_key < ?3 AND unique_key <> ''
"""
"""Selects the fields of `KeyHolder` for each job of the queue `?1` whose stored key is at least
`?2` and less than `?3`.

The last column is `is_ready_and_current`: the job waits for no predecessor, and no later debounced
job `n` with the same key has superseded (replaced) it.
"""
SELECT_HOLDERS: Final = Sql.no_lock(_SELECT_HOLDERS_IN_RANGE)
SELECT_READY_DEPENDENT: Final = Sql.no_lock(
    f"{_SELECT_HOLDERS_IN_RANGE} AND waiting_for = 0 LIMIT 1"
)
"""Like `SELECT_HOLDERS`, but selects at most one job, which must be ready: it no longer waits for
its predecessors."""
SELECT_LAST_DEBOUNCED: Final = Sql.no_lock("""
    SELECT job_id FROM mqlite_jobs WHERE queue_id = ?1 AND debounce_key = ?2 AND debounce_key <> ''
     ORDER BY seq DESC LIMIT 1
""")
"""Selects the newest job of the queue `?1` that was debounced with the key `?2`."""
LOCK_UNSTARTED: Final = Sql.for_update(f"""
    SELECT seq, payload_id FROM mqlite_messages
     WHERE {_SEQ_IN_LIST} AND delivery_count = 0 AND state <> 'dead_lettered' AND NOT {waits.HAS_CHECKPOINTS_SQL}
""")
"""Locks each given message whose job has never run. A job that has saved a checkpoint has run, even
if its delivery count is 0."""


class KeyHolderLookup:
    """The holders of one batch's keys. Run `load` before `original_of`."""

    def __init__(self, queues: Mapping[str, Queue], now: int) -> None:
        self.taken_keys: set[UniqueKey] = set()
        """The keys whose exact text is already stored. A new job with such a key needs its job id
        as a suffix."""
        self.payload_id_by_unstarted_seq: dict[int, int | None] = {}
        """The holders that debounced duplicates can still change, by sequence number. These holders
        have not started, and this transaction has locked their messages. Each value is the id of
        the separate row that stores a large body, or None."""
        self._queues = queues
        self._now = now
        self._holders: dict[UniqueKey, list[KeyHolder]] = {}
        """The holders that can be the original of a new job, by that job's key."""
        self._ready_dependents: dict[UniqueKey, KeyHolder] = {}
        """The fallback for a key without holders: a dependent with that key, which no longer waits
        for its predecessors. For example, a new job "report" duplicates the stored job
        "report<newline><digest>" once that job is ready to run."""

    def key_of(self, job: OutJob, predecessor_ids: Sequence[str]) -> UniqueKey:
        """Returns the job's queue id and key text. The text of a dependent includes the digest."""
        queue_id = self._queues[job.queue].id
        if predecessor_ids and job.unique:
            return queue_id, key_with_predecessor_digest(job, predecessor_ids)
        return queue_id, job.unique

    def original_of(self, job: OutJob, key: UniqueKey) -> KeyHolder | None:
        """Returns the stored job that this job duplicates, or None."""
        if job.debounce_ms:
            holder = self._holder_to_postpone(job, key)
            return holder if holder and holder.seq in self.payload_id_by_unstarted_seq else None
        newest_holder = max(self._holders.get(key, ()), default=None)
        return newest_holder or self._ready_dependents.get(key)

    def _holder_to_postpone(self, job: OutJob, key: UniqueKey) -> KeyHolder | None:
        """Returns the newest holder of a debounced job's key. Returns None if there is none, or if
        it has already been postponed for the longest time allowed (`max_debounce_ms`).

        Returning None also keeps the overdue holder from being locked. Otherwise a steady stream of
        duplicates could keep its message locked forever, and no worker could receive it.
        """
        holder = max(self._holders.get(key, ()), default=None)
        if holder and debounce_delay_ms(job, waited_ms=self._now - holder.enqueued_at):
            return holder
        return None

    def load(self, jobs: Sequence[OutJob]) -> OperationSteps[None]:
        """Reads the holders of the jobs' keys.

        This takes several rounds, because a job's key depends on the ids of its predecessors.
        Suppose that the batch has the jobs A and B, and B runs after A. The first round looks up A.

        - If A duplicates a stored job, that job becomes B's predecessor, and the second round looks
          up B.
        - If A is new, no stored job can run after it. So B is new too, and is never looked up.
        """
        pending = [job for job in jobs if job.unique]
        batch_ids = {job.id for job in jobs}
        original_ids: dict[str, str] = {}  # by the id of the duplicate
        while True:
            this_round: dict[str, tuple[OutJob, UniqueKey]] = {}
            for job in pending:
                # Look the job up once each of its predecessors (`after`) is known to be a stored
                # job, or a duplicate of one.
                if all(id_ in original_ids or id_ not in batch_ids for id_ in job.after):
                    predecessor_ids = [original_ids.get(id_, id_) for id_ in job.after]
                    this_round[job.id] = job, self.key_of(job, predecessor_ids)
            if not this_round:
                return
            yield from self._read_and_lock([*this_round.values()])
            for job, key in this_round.values():
                if original := self.original_of(job, key):
                    original_ids[job.id] = original.id
            pending = [job for job in pending if job.id not in this_round]

    def _read_and_lock(
        self, jobs_with_keys: Sequence[tuple[OutJob, UniqueKey]]
    ) -> OperationSteps[None]:
        """Reads the holders of these keys, and locks only the keys that will be written. A
        duplicate that is not debounced writes nothing, so it blocks no other transaction."""
        yield from self._read_holders([key for job, key in jobs_with_keys if not job.debounce_ms])
        keys_to_write = [
            key for job, key in jobs_with_keys if job.debounce_ms or not self.original_of(job, key)
        ]
        if not keys_to_write:
            return
        # Read the holders after taking the locks, even those that were read above: another
        # transaction may have inserted a holder in between.
        yield lock_keys_statement(keys_to_write)
        yield from self._read_holders(keys_to_write)
        to_postpone = [
            self._holder_to_postpone(job, key) for job, key in jobs_with_keys if job.debounce_ms
        ]
        if seqs := [holder.seq for holder in to_postpone if holder]:
            unstarted_rows = yield Statement(LOCK_UNSTARTED, (json.dumps(seqs),))
            self.payload_id_by_unstarted_seq |= dict(unstarted_rows)

    def _read_holders(self, keys: Sequence[UniqueKey]) -> OperationSteps[None]:
        """Fills `_holders`, `taken_keys` and `_ready_dependents` for these keys."""
        distinct_keys = [*dict.fromkeys(keys)]
        if not distinct_keys:
            return
        # This range covers "report" and "report<tab><job id>": a tab sorts before a newline.
        rows_per_key = yield tuple(
            Statement(SELECT_HOLDERS, (queue_id, key_text, key_text + DIGEST_SEPARATOR))
            for queue_id, key_text in distinct_keys
        )
        unheld_keys = []
        for key, rows in zip(distinct_keys, rows_per_key, strict=True):
            _, key_text = key
            holders = [KeyHolder(*row) for row in rows]
            if any(holder.unique_key == key_text for holder in holders):
                self.taken_keys.add(key)
            # If the key has no digest, the new job has no predecessors. Two kinds of holder cannot
            # be its original:
            # - A holder that a later debounced job has superseded.
            # - A holder that still waits for predecessors. Version 0.2 gave these no digest.
            if DIGEST_SEPARATOR not in key_text:
                holders = [holder for holder in holders if holder.is_ready_and_current]
                if not holders:
                    unheld_keys.append(key)
            self._holders[key] = holders
        if unheld_keys:
            yield from self._read_ready_dependents(unheld_keys)

    def _read_ready_dependents(self, keys: Sequence[UniqueKey]) -> OperationSteps[None]:
        # This range covers "report<newline><digest>" with any digest.
        rows_per_key = yield tuple(
            Statement(
                SELECT_READY_DEPENDENT,
                (queue_id, key_text + DIGEST_SEPARATOR, key_text + CHAR_AFTER_SEPARATORS),
            )
            for queue_id, key_text in keys
        )
        for key, rows in zip(keys, rows_per_key, strict=True):
            if rows:
                self._ready_dependents[key] = KeyHolder(*rows[0])

    def find_supersedable_ids(self, keys: Sequence[UniqueKey]) -> OperationSteps[set[str]]:
        """Returns the ids of the stored jobs that new debounced jobs with these keys supersede.

        These are the keys' holders, and also the latest debounced job with each key. The latest job
        is not always a holder: a job gives up its key when it fails, but can be retried later.
        """
        if not keys:
            return set()
        rows_per_key = yield tuple(Statement(SELECT_LAST_DEBOUNCED, key) for key in keys)
        holder_ids = {holder.id for key in keys for holder in self._holders[key]}
        return holder_ids | {job_id for rows in rows_per_key for (job_id,) in rows}
