"""Detects duplicates among unique and debounced jobs, with a few statements for a whole batch.

The application gives such a job a *plain key*, which the job *holds* until it ends. A later job
with the same key is a duplicate and is not inserted. The application gets its *stand-in* instead:
the earlier job that holds the key. If the duplicate is *debounced*, it also replaces the stand-in's
content and postpones the stand-in. If that is too late, it is inserted and *supersedes* the earlier
job, which is then not retried; see `state/superseded.py`.

The column `mqlite_jobs.unique_key` is unique within a queue, but several jobs sometimes need the
same plain key. A plain key has no control characters, so the column can hold it in three *stored
forms* that never collide:

- `key`: the usual form.
- `key <tab> id`: a job that is not a duplicate, although another job had the usual form when it was
  enqueued. For example, a debounced job cannot postpone a job that has already started.
- `key <newline> digest`: a *step*, which is a job that runs after other jobs. The digest covers the
  ids of these predecessors, so steps with different predecessors do not duplicate each other.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. (Their type, `OperationSteps`, is unrelated to the jobs that are called steps.)
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from mqlite.engine import content
from mqlite.engine.catalog import Queue
from mqlite.engine.state import job_limits, waits
from mqlite.engine.statements import LockKeySpec, Sql
from mqlite.engine.steps import (
    SCHEDULED_MESSAGE_DUE,
    TTL_EXPIRY_DUE,
    CountMessageEvent,
    ExecuteMany,
    OperationSteps,
    Statement,
    WorkDue,
)
from mqlite.runtime.lazy_imports import hashlib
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
"""Selects a `_KeyHolder` for each job of the queue `?1` whose stored key is at least `?2` and less
than `?3`. The last column is `will_run`; its subquery looks for a superseding job `n`.

Tab, newline and vertical tab are consecutive characters, so two ranges separate the stored forms:
- from `key` to `key <newline>`: the usual form and the tab form;
- from `key <newline>` to `key <vertical tab>`: the steps.
"""
LOCK_KEYS: Final = Sql.with_advisory_lock(
    "SELECT length(CAST(? AS TEXT))", key=LockKeySpec((), json_list_index=0, kind="unique")
)
"""On PostgreSQL, takes a lock for each key in a JSON list. The SELECT itself does nothing."""
SELECT_HOLDERS: Final = Sql.no_lock(_SELECT_HOLDERS_IN_RANGE)
SELECT_READY_DEPENDENT: Final = Sql.no_lock(
    f"{_SELECT_HOLDERS_IN_RANGE} AND waiting_for = 0 LIMIT 1"
)
SELECT_LAST_DEBOUNCED: Final = Sql.no_lock("""
    SELECT job_id FROM mqlite_jobs WHERE queue_id = ?1 AND debounce_key = ?2 AND debounce_key <> ''
     ORDER BY seq DESC LIMIT 1
""")
LOCK_UNSTARTED: Final = Sql.for_update(f"""
    SELECT seq, payload_id FROM mqlite_messages
     WHERE {_SEQ_IN_LIST} AND delivery_count = 0 AND state <> 'dead_lettered' AND NOT {waits.HAS_CHECKPOINTS_SQL}
""")
"""Locks each given message whose job has never run, and returns its sequence number and the id of
its *payload*, the separate row for a large body. `HAS_CHECKPOINTS_SQL` detects a job that has saved a
checkpoint, and so has run even if its delivery count is 0."""
REPLACE_CONTENT: Final = Sql.write("""
    UPDATE mqlite_messages
       SET content_type = ?, body_size = ?, payload_id = ?, properties = ?, body = ? WHERE seq = ?
""")
SET_DEBOUNCE_KEY: Final = Sql.write("UPDATE mqlite_jobs SET debounce_key = ? WHERE seq = ?")
POSTPONE: Final = Sql.write("""
    UPDATE mqlite_messages
       SET state = 'scheduled', visible_at = ?1, sort_at = ?1, standby = 0,
           expires_at = CASE WHEN expires_at > 0 THEN ?1 + ttl_ms ELSE 0 END
     WHERE seq = ?2
""")
STOP_WAITING_FOR_LIMIT: Final = Sql.write(f"""
    UPDATE mqlite_jobs SET phase = 'open' WHERE {_SEQ_IN_LIST}
    RETURNING seq, limit_key, (SELECT m.expires_at FROM mqlite_messages AS m WHERE m.seq = mqlite_jobs.seq)
""")
"""Makes postponed jobs wait only for their new time, and no longer for a concurrency or rate
limit."""

_Key = tuple[int, str]
"""A queue's id, and a job's key in that queue."""


class _KeyHolder(NamedTuple):
    """A stored job that holds a key. Holders compare by `seq`, the sequence number of the job's
    message, so `max` returns the newest."""

    seq: int
    id: str
    unique_key: str
    enqueued_at: int
    will_run: bool
    """True if the job is not waiting for other jobs, and no debounced job has superseded it."""


class DeduplicatedJobs(NamedTuple):
    """The result of `deduplicate_jobs`.

    - `new`: the jobs to insert, with their keys in stored form, and with duplicates in `after`
      replaced by their stand-ins.
    - `stand_ins`: maps the id of each duplicate to the id of its stand-in.
    - `supersedable_ids`: the ids of stored jobs that the new debounced jobs might supersede.
    """

    new: list[OutJob]
    original_id_by_duplicate_id: dict[str, str]
    supersedable_ids: set[str]


def key_without_debounce_suffix(stored: str) -> str:
    """Returns the plain key from the stored key of a debounced job."""
    return stored.partition("\t")[0]


def lock_keys_statement(keys: Iterable[_Key]) -> Statement:
    """Returns the statement that makes other writers of these keys wait for this transaction."""
    return Statement(LOCK_KEYS, (json.dumps([f"{id_} {key}" for id_, key in keys]),))


def debounce_delay_ms(job: OutJob, waited_ms: int = 0) -> int:
    """Returns how many milliseconds from now a debounced job waits, given that it was first
    enqueued `waited_ms` ago. The result is 0 once the job has reached its maximum wait."""
    if not job.max_debounce_ms:
        return job.debounce_ms
    return max(min(job.debounce_ms, job.max_debounce_ms - waited_ms), 0)


def deduplicate_jobs(
    jobs: Sequence[OutJob], queues: Mapping[str, Queue], now: int
) -> OperationSteps[DeduplicatedJobs]:
    """Separates new jobs from duplicates. No stored job may have the id of one of `jobs`. A
    debounced duplicate updates the content and due time of its stand-in."""
    if not any(job.unique for job in jobs):
        return DeduplicatedJobs([*jobs], {}, set())
    stored_keys = _StoredKeys(queues, now)
    yield from stored_keys.load(jobs)
    # `new_jobs` has the jobs to insert, by id, and `first_in_batch` has the id of the new job for
    # each key. `debounced_duplicates` has the last debounced duplicate of each stored job.
    new_jobs: dict[str, OutJob] = {}
    first_in_batch: dict[_Key, str] = {}
    stand_ins: dict[str, str] = {}
    debounced_duplicates: dict[_KeyHolder, OutJob] = {}
    for job in jobs:
        job = replace(job, after=[stand_ins.get(id_, id_) for id_ in job.after])
        key = stored_keys.key_of(job, job.after)
        if not job.unique:
            new_jobs[job.id] = job
        elif earlier_id := first_in_batch.get(key):
            # The job duplicates a new job of this batch.
            stand_ins[job.id] = earlier_id
            if job.debounce_ms:
                new_jobs[earlier_id] = _with_later_content(new_jobs[earlier_id], job)
        elif holder := stored_keys.stand_in(job, key):
            # The job duplicates a stored job.
            stand_ins[job.id] = holder.id
            if job.debounce_ms:
                debounced_duplicates[holder] = job
        else:
            # The job is new. If a stored job already has exactly this key, appending the job's id
            # keeps the column unique.
            first_in_batch[key] = job.id
            key_in_use = key in stored_keys.in_use
            new_jobs[job.id] = replace(job, unique=f"{key[1]}\t{job.id}" if key_in_use else key[1])
    for job in jobs:
        if job.id in stand_ins:
            yield CountMessageEvent("deduplicated", queues[job.queue].id)
    yield from _update_stand_ins(debounced_duplicates, stored_keys.unstarted, now)
    new_debounced_keys = [key for key, id_ in first_in_batch.items() if new_jobs[id_].debounce_ms]
    return DeduplicatedJobs(
        [*new_jobs.values()], stand_ins, (yield from stored_keys.earlier_jobs(new_debounced_keys))
    )


class _StoredKeys:
    """The stored jobs that hold the keys of a batch."""

    def __init__(self, queues: Mapping[str, Queue], now: int) -> None:
        self.in_use: set[_Key] = set()
        """The keys that a stored job holds in exactly this form."""
        self.unstarted: dict[int, int | None] = {}
        """The payload id, by sequence number, of each holder that a debounced duplicate can still
        change. These holders' messages are locked."""
        self._queues = queues
        self._now = now
        self._holders: dict[_Key, list[_KeyHolder]] = {}
        """The stored jobs that hold each key; for a plain key, only those that `will_run`."""
        self._steps: dict[_Key, _KeyHolder] = {}
        """For each plain key that has no holder, a step with that key that no longer waits for
        other jobs. Such a step can be the stand-in of a job that has no predecessors."""

    def key_of(self, job: OutJob, after: Sequence[str]) -> _Key:
        """Returns the job's queue id and key. `after` has the ids of the job's predecessors; if
        there are any, the key includes their digest."""
        queue_id = self._queues[job.queue].id
        if not (after and job.unique):
            return queue_id, job.unique
        predecessors_json = json.dumps([job.if_failed, *sorted({*after})])
        return (
            queue_id,
            f"{job.unique}\n{hashlib.sha256(predecessors_json.encode()).hexdigest()[:32]}",
        )

    def stand_in(self, job: OutJob, key: _Key) -> _KeyHolder | None:
        """Returns the stored job that this job duplicates, or None."""
        if job.debounce_ms:
            holder = self._postponable(job, key)
            return holder if holder and holder.seq in self.unstarted else None
        return max(self._holders.get(key, ()), default=None) or self._steps.get(key)

    def _postponable(self, job: OutJob, key: _Key) -> _KeyHolder | None:
        """Returns the holder that this debounced job may postpone, if any.

        A holder that has reached its maximum wait is not returned, and so is not locked. Otherwise
        overlapping transactions could keep it locked forever, and no worker could claim it.
        """
        holder = max(self._holders.get(key, ()), default=None)
        return holder if holder and debounce_delay_ms(job, self._now - holder.enqueued_at) else None

    def load(self, jobs: Sequence[OutJob]) -> OperationSteps[None]:
        """Reads the holders of the jobs' keys.

        A step's key includes the ids of its predecessors, and a predecessor that is a duplicate is
        replaced by its stand-in. So this works in rounds. Each round looks up the jobs whose
        predecessors are all known to be stored: they are outside the batch, or an earlier round
        found their stand-ins. A step that follows a new job is never looked up, because no stored
        step can have that predecessor.
        """
        pending = [job for job in jobs if job.unique]
        in_batch = {job.id for job in jobs}
        stand_ins: dict[str, str] = {}
        while True:
            keys = {
                job.id: (job, self.key_of(job, [stand_ins.get(id_, id_) for id_ in job.after]))
                for job in pending
                if all(id_ in stand_ins or id_ not in in_batch for id_ in job.after)
            }
            if not keys:
                return
            yield from self._read_and_lock([*keys.values()])
            holders = {id_: self.stand_in(job, key) for id_, (job, key) in keys.items()}
            stand_ins |= {id_: holder.id for id_, holder in holders.items() if holder}
            pending = [job for job in pending if job.id not in keys]

    def _read_and_lock(self, jobs_with_keys: Sequence[tuple[OutJob, _Key]]) -> OperationSteps[None]:
        """Reads the holders of these keys, and locks only the keys that will be written. A
        duplicate that is not debounced writes nothing, so it blocks no other transaction."""
        yield from self._read_holders([key for job, key in jobs_with_keys if not job.debounce_ms])
        to_write = [
            key for job, key in jobs_with_keys if job.debounce_ms or not self.stand_in(job, key)
        ]
        if not to_write:
            return
        # Read the holders after taking the locks, even those that were read above: another
        # transaction may have inserted a holder in between.
        yield lock_keys_statement(to_write)
        yield from self._read_holders(to_write)
        postponable = [
            self._postponable(job, key) for job, key in jobs_with_keys if job.debounce_ms
        ]
        if seqs := [holder.seq for holder in postponable if holder]:
            self.unstarted |= dict((yield Statement(LOCK_UNSTARTED, (json.dumps(seqs),))))

    def _read_holders(self, requested: Sequence[_Key]) -> OperationSteps[None]:
        """Reads the holders of these keys. For a plain key without a holder, it then looks for a
        step with that key that is ready to run."""
        if not (keys := [*dict.fromkeys(requested)]):
            return
        row_lists = yield tuple(
            Statement(SELECT_HOLDERS, (id_, key, f"{key}\n")) for id_, key in keys
        )
        unheld_keys = []
        for key, rows in zip(keys, row_lists, strict=True):
            holders = [_KeyHolder(*row) for row in rows]
            if any(each.unique_key == key[1] for each in holders):
                self.in_use.add(key)
            # For a plain key (without a newline), ignore superseded jobs and waiting steps. Steps
            # can appear here because version 0.2 stored them under the plain key.
            if "\n" not in key[1]:
                holders = [each for each in holders if each.will_run]
                if not holders:
                    unheld_keys.append(key)
            self._holders[key] = holders
        if unheld_keys:
            row_lists = yield tuple(
                Statement(SELECT_READY_DEPENDENT, (id_, f"{key}\n", f"{key}\v"))
                for id_, key in unheld_keys
            )
            steps = zip(unheld_keys, row_lists, strict=True)
            self._steps |= {key: _KeyHolder(*rows[0]) for key, rows in steps if rows}

    def earlier_jobs(self, keys: Sequence[_Key]) -> OperationSteps[set[str]]:
        """Returns the ids of the stored jobs that new debounced jobs with these keys can supersede.

        These are the keys' holders, and the latest debounced job with each key. The second lookup
        finds a job that gave up its unique key when it failed, and has been made to run again
        since.
        """
        row_lists = (
            (yield tuple(Statement(SELECT_LAST_DEBOUNCED, key) for key in keys)) if keys else []
        )
        holders = {holder.id for key in keys for holder in self._holders[key]}
        return holders | {id_ for rows in row_lists for (id_,) in rows}


def _with_later_content(earlier: OutJob, later: OutJob) -> OutJob:
    """Returns the `earlier` job with the content and the delay of its `later` duplicate in the same
    batch."""
    new_content = later.message
    message = replace(
        earlier.message,
        body=new_content.body,
        properties=new_content.properties,
        content_type=new_content.content_type,
    )
    times = {"debounce_ms": later.debounce_ms, "max_debounce_ms": later.max_debounce_ms}
    return replace(earlier, message=message, scheduled_at_ms=0, delay_ms=0, **times)


def _update_stand_ins(
    updates: Mapping[_KeyHolder, OutJob], unstarted: Mapping[int, int | None], now: int
) -> OperationSteps[None]:
    """Gives each stored job in `updates` the content and the due time of its debounced duplicate.
    `unstarted` maps the sequence numbers of the stored jobs to the ids of their old payloads."""
    if not updates:
        return
    contents = yield from content.store_contents([job.message for job in updates.values()])
    rows, due_times = [], {}
    for (holder, job), stored in zip(updates.items(), contents, strict=True):
        rows.append((job.message.content_type, len(job.message.body), *stored, holder.seq))
        due_times[holder.seq] = now + debounce_delay_ms(job, now - holder.enqueued_at)
    yield ExecuteMany(REPLACE_CONTENT, rows)
    yield ExecuteMany(
        SET_DEBOUNCE_KEY, [(job.unique, holder.seq) for holder, job in updates.items()]
    )
    yield from content.delete_unreferenced_payloads(unstarted[holder.seq] for holder in updates)
    yield ExecuteMany(POSTPONE, [(at, seq) for seq, at in due_times.items()])
    job_rows = yield Statement(STOP_WAITING_FOR_LIMIT, (json.dumps([*due_times]),))
    # A postponed job cannot run yet, so it gives up its share of a concurrency or rate limit.
    yield from job_limits.vacate_slots({seq: key for seq, key, _ in job_rows})
    yield WorkDue(SCHEDULED_MESSAGE_DUE, min(due_times.values()))
    if expiry_times := [expires_at for _, _, expires_at in job_rows if expires_at]:
        yield WorkDue(TTL_EXPIRY_DUE, min(expiry_times))
