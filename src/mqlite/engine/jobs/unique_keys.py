"""Defines how the unique key of a job is stored and locked. A job holds its key until it ends.

The column `mqlite_jobs.unique_key` is unique within a queue, but several unfinished jobs sometimes
need the key that the application gave. They store it with a suffix. The application's key cannot
contain control characters, so a suffix that begins with one is unambiguous.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from mqlite.engine.statements import LockKeySpec, Sql
from mqlite.engine.steps import (
    Statement,
)
from mqlite.runtime.lazy_imports import hashlib
from mqlite.types.jobs import OutJob

UniqueKey = tuple[int, str]
"""A queue's id, and the text of a key in that queue."""

ID_SEPARATOR: Final = "\t"
"""Precedes the job's own id. A new job gets this suffix if another job holds its key, but it is no
duplicate of that job. For example, a debounced job cannot be merged into a job that has started."""
DIGEST_SEPARATOR: Final = "\n"
"""Precedes a digest of the job's predecessors, the jobs that it runs after. So jobs with different
predecessors do not duplicate each other."""
CHAR_AFTER_SEPARATORS: Final = "\v"
"""The character that sorts directly after the two separators, which are consecutive. So each kind
of suffix can be found as a range of an index."""

LOCK_KEYS: Final = Sql.with_advisory_lock(
    "SELECT length(CAST(? AS TEXT))", key=LockKeySpec((), json_list_index=0, kind="unique")
)
"""On PostgreSQL, takes a lock for each key in a JSON list. The SELECT itself does nothing."""


class KeyHolder(NamedTuple):
    """A stored job that holds a key. Holders compare by `seq`, so `max` returns the newest."""

    seq: int
    """The sequence number of the job and its message."""
    id: str
    unique_key: str
    enqueued_at: int
    is_ready_and_current: bool
    """True if the job waits for no other job, and no later debounced job has taken its place."""


def key_with_job_id(key_text: str, job_id: str) -> str:
    return f"{key_text}{ID_SEPARATOR}{job_id}"


def key_without_job_id(key_text: str) -> str:
    return key_text.partition(ID_SEPARATOR)[0]


def key_with_predecessor_digest(job: OutJob, predecessor_ids: Sequence[str]) -> str:
    """Returns the key text of a job that runs after other jobs. The digest also covers `if_failed`,
    so a job that handles their failure does not duplicate one that needs their success."""
    predecessors_json = json.dumps([job.if_failed, *sorted({*predecessor_ids})])
    digest = hashlib.sha256(predecessors_json.encode()).hexdigest()[:32]
    return f"{job.unique}{DIGEST_SEPARATOR}{digest}"


def lock_keys_statement(keys: Iterable[UniqueKey]) -> Statement:
    """Returns the statement that makes other writers of these keys wait for this transaction."""
    lock_names = [f"{queue_id} {key_text}" for queue_id, key_text in keys]
    return Statement(LOCK_KEYS, (json.dumps(lock_names),))
