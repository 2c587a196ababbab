"""The nouns of jobs. A job is a message that is kept track of: it has a state and a result, and may
have to wait for other jobs, or for room under a limit. Units are those of `mqlite.types`."""

from __future__ import annotations

import os
from typing import Any, Final, Literal, get_args

import msgspec

from mqlite.types.integers import Int64
from mqlite.types.messages import OutMessage

JobState = Literal[
    "scheduled",
    "blocked",
    "limited",
    "queued",
    "running",
    "deferred",
    "completed",
    "failed",
    "canceled",
]
JOB_STATES: Final[tuple[JobState, ...]] = get_args(JobState)

STATE_OF_JOB: Final = {"active": "queued", "locked": "running", "dead_lettered": "failed"}
"""By the state of its message, where the two differ."""

NOT_NEEDED: Final = "not needed: no job before it has failed"
"""The error of a failure job that is canceled for that reason."""

MAX_ENQUEUE: Final = 10_000
MAX_DEPENDENCIES: Final = 100_000
"""In all the `after` of one request."""
MAX_LIMIT: Final = 10_000
MAX_RESULT_BYTES: Final = 64 * 1024
"""The default of `max_result_bytes`."""
LARGEST_RESULT_BYTES: Final = 30 * 1024 * 1024
"""Whatever `max_result_bytes` is, a result must fit into one HTTP request."""
MAX_RESULT_DEPTH: Final = 100
MAX_ARGUMENT_BYTES: Final = 4096
"""How much of its body a job shows as `arguments`, and keeps when it has finished."""
MAX_NOTE_CHARS: Final = 1000
MAX_LISTED: Final = 1000
DEFAULT_LISTED: Final = 100
DEFAULT_RETAIN_MS: Final = 24 * 3600 * 1000


def new_call_id() -> int:
    """Identifies one enqueue and its automatic retries."""
    return int.from_bytes(os.urandom(6)) + 1  # small enough for every JSON parser


class Limit(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Of the jobs with one `key`, in all queues, at most `concurrency` run at a time, and at most
    `rate` during any `per_ms`. 0 is no bound. `mqlite.limit` makes one."""

    key: str = ""
    concurrency: Int64 = 0
    rate: Int64 = 0
    per_ms: Int64 = 0


class OutJob(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A job to enqueue; `mqlite.job` creates one and documents the fields. At most one of
    `scheduled_at_ms`, `delay_ms` and `debounce_ms` sets its due time."""

    id: str = ""
    queue: str = ""
    message: OutMessage = msgspec.field(default_factory=OutMessage)
    scheduled_at_ms: Int64 = 0
    delay_ms: Int64 = 0
    ttl_ms: Int64 = 0
    retain_ms: Int64 = 0
    unique: str = ""
    debounce_ms: Int64 = 0
    max_debounce_ms: Int64 = 0
    limit: Limit | None = None
    after: list[str] = []
    if_failed: bool = False
    expire_running: bool = True
    keep_arguments: bool = True


class Job(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A snapshot of a job.

    Before it is `queued` for a worker it may be `scheduled` until `due_at_ms`, also for a retry;
    `blocked` while it is `waiting_for` jobs that it comes `after`; or `limited` under its
    `limit_key`. It ends `completed`, with a `result`; `failed`, as a dead letter; or `canceled`.
    `error` holds the reason, or the last attempt's error.

    `progress`, from 0 to 1, and `note` are reported by its handler. `step` is its depth in the
    workflow. `duplicate` means that an enqueue returned this earlier job with the same `id` or
    `unique` key. Only `get_job` and `cancel_job` return `result` and `after`.

    `arguments` is the body of its message as text, or the start of that if `arguments_cut`. An
    enqueue does not return it. Only `retry_job` returns the ids of the dependents that it has
    `restored`, and of those that are `still_canceled`; at most 1,000 of each.
    """

    id: str
    queue: str
    seq_number: int
    state: JobState
    subject: str = ""
    attempts: int = 0
    progress: float = 0.0
    note: str = ""
    error: str = ""
    enqueued_at_ms: int = 0
    due_at_ms: int = 0
    finished_at_ms: int = 0
    limit_key: str = ""
    waiting_for: int = 0
    step: int = 0
    after: list[str] = []
    result: Any = None
    duplicate: bool = False
    arguments: str = ""
    arguments_cut: bool = False
    restored: list[str] = []
    still_canceled: list[str] = []

    @property
    def finished(self) -> bool:
        """Whether it is completed, failed or canceled."""
        return self.state in ("completed", "failed", "canceled")

    def __eq__(self, other: object) -> bool:
        """Ignores the arguments, so that the response of an enqueue equals a later snapshot."""
        if not isinstance(other, Job):
            return NotImplemented
        compared = (name for name in self.__struct_fields__ if not name.startswith("arguments"))
        return all(getattr(self, name) == getattr(other, name) for name in compared)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __repr__(self) -> str:
        """Never the result or the arguments."""
        return f"<Job {self.id} of {self.queue!r} {self.state}>"


class JobPage(msgspec.Struct, kw_only=True):
    """What `find_jobs` found among the jobs that it `examined`. The search continues with
    `next_before_seq`, which is 0 at the end."""

    jobs: list[Job] = []
    next_before_seq: int = 0
    examined: int = 0
