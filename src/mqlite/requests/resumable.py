"""Requests for resumable jobs, which save their progress and can wait for a time, a signal or child
jobs.

A job does not occupy a worker while it waits: it releases its lease, and is run again when the wait
is over. Its saved results and waits are kept as named records, which `list_steps` returns. Workers
send `SaveCheckpoint`, `Park` and `Gather`. The functions at the end are for applications, and
become methods of `MQ` and `AsyncMQ`.
"""

from __future__ import annotations

from typing import Any

from mqlite.requests import checks
from mqlite.requests.base import Request, RequestGenerator
from mqlite.requests.jobs import JobRef, resolve_job_id
from mqlite.requests.settling import Release
from mqlite.types.integers import Int64
from mqlite.types.job_steps import ChildPage, JobStep, StepPage
from mqlite.types.jobs import Job, OutJob, new_call_id


class SaveCheckpoint(Request[bool]):
    """Saves a named record for the job of a leased message, and returns whether it was stored."""

    queue: str = ""
    seq_number: Int64 = 0
    lock_token: str = ""
    kind: str = "checkpoint"
    """One of:

    - "step": a result that is computed once. The first value that is saved under the name is kept.
    - "checkpoint": a value that the job may overwrite. The latest value is kept.
    - "wait": records that a wait for a signal has timed out.
    - "gather": records that a child job did not complete.
    - "signal": updates `fatal` for a signal that the job has received, and keeps its value.
    """
    name: str = ""
    value: Any = None
    fatal: bool = False
    """Whether this record is the reason why the job's attempt failed. A retry of the job starts a
    fatal "wait" or "gather" afresh. A fatal "signal" may be replaced by a new signal."""


class Park(Release):
    """Gives up the job's lease, and pauses the job until the wait with this `name` is over.

    `after_ms`, which is inherited from `Release`, is the time from the start of the wait to its
    deadline. For a signal, 0 means no deadline.
    """

    kind: str = ""
    """What the job waits for: "sleep" for a time, "wait" for a signal, or empty to continue
    immediately."""
    name: str = ""


class Gather(Release):
    """Gives up the job's lease, and pauses the job until the group of child jobs with this `name`
    has ended. The first request for that name enqueues the children, which are `jobs`."""

    name: str = ""
    jobs: list[OutJob] = []


class SignalJob(Request[Job]):
    """Sends a signal to a job. A client reuses the `call_id` when it retries, so that the signal of
    its first try is not reported as a duplicate."""

    id: str = ""
    name: str = ""
    value: Any = None
    call_id: Int64 = 0


class ListSteps(Request[StepPage]):
    """Lists a job's saved records: up to `limit` of those whose numbers are above `after`. If
    `name` is given, it lists only records with that name."""

    id: str = ""
    name: str = ""
    after: Int64 = 0
    limit: Int64 = 0


class ListChildren(Request[ChildPage]):
    id: str = ""
    name: str = ""
    offset: Int64 = 0
    limit: Int64 = 0


def signal_job(job: JobRef, name: str, value: Any = None) -> Request[Job]:
    """Send a signal to a job, before or during its `wait_signal(name)`, which then returns the
    `value`. The value is up to 64 KiB of JSON. Returns the job.

    If the job already has a signal with this name, that signal is kept and `duplicate` is true.
    There is one exception: if the job failed because the earlier value did not fit the `type` of
    its `wait_signal`, the new signal replaces it.

    If the job had already ended, `finished` is true; a failed job keeps the signal for `retry_job`.
    Raises NotFound, MessageTooLarge.
    """
    return SignalJob(
        id=resolve_job_id(job, "job"),
        name=checks.validate_text(name, "name"),
        value=checks.encode_result(value, "the signal's value"),
        call_id=new_call_id(),
    )


def list_steps(job: JobRef) -> RequestGenerator[list[JobStep]]:
    """List a job's steps, checkpoints, waits and signals, oldest first. If the job is waiting, the
    state of that wait is `waiting`. Raises NotFound."""
    steps: list[JobStep] = []
    id_ = resolve_job_id(job, "job")
    after = 0
    while True:
        page: StepPage = yield ListSteps(id=id_, after=after)
        steps += page.steps
        after = page.next_after
        if not after:
            return steps


def list_children(job: JobRef, name: str) -> RequestGenerator[list[Job]]:
    """List the child jobs of the job's `gather` with this name, in order and with their results.
    The list is empty until the job has created them. Raises NotFound."""
    children: list[Job] = []
    id_ = resolve_job_id(job, "job")
    offset = 0
    while True:
        page: ChildPage = yield ListChildren(
            id=id_, name=checks.validate_text(name, "name"), offset=offset
        )
        children += page.jobs
        offset = page.next_offset
        if not offset:
            return children
