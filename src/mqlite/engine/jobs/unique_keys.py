"""Defines how the unique key of a job is stored and locked.

The application gives a job a unique key to prevent duplicates of it. The job *holds* that key until
it ends, in the column `mqlite_jobs.unique_key`, which is unique within a queue.

Sometimes two unfinished jobs have the same key without being duplicates. The stored key then gets a
suffix, as in `report<tab><job id>` or `report<newline><digest>`. The application's key cannot
contain control characters, so these separators are unambiguous.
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
"""Separates the key from the job's own id. A new job gets this suffix if it must exist alongside
the job that holds its key. For example, a debounced job is normally merged into the job that holds
its key, but not if that job has already started."""
DIGEST_SEPARATOR: Final = "\n"
"""Separates the key from a digest of the job's predecessors, the jobs that it runs after. Jobs with
different predecessors therefore do not count as duplicates."""
CHAR_AFTER_SEPARATORS: Final = "\v"
"""The character that sorts directly after the tab and the newline. It is the upper bound of an
index range that covers a key's suffixes."""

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
    so a job that runs if they fail is no duplicate of one that runs if they succeed."""
    predecessors_json = json.dumps([job.if_failed, *sorted({*predecessor_ids})])
    digest = hashlib.sha256(predecessors_json.encode()).hexdigest()[:32]
    return f"{job.unique}{DIGEST_SEPARATOR}{digest}"


def lock_keys_statement(keys: Iterable[UniqueKey]) -> Statement:
    """Returns the statement that makes other writers of these keys wait for this transaction."""
    lock_names = [f"{queue_id} {key_text}" for queue_id, key_text in keys]
    return Statement(LOCK_KEYS, (json.dumps(lock_names),))
