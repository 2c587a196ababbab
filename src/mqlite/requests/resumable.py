"""Requests for *resumable* jobs, which can save their progress, pause, and continue later.

A job can pause until a given time, until its child jobs have finished, or until a *signal* (a named
value) is sent to it. A paused job does not occupy a worker: the worker gives up its lease on the
job's message, and the job is run again when the wait is over. The job's results and waits are
stored as named records, which `list_steps` returns.

Workers send the requests `SaveCheckpoint`, `Park` and `Gather`. The functions at the end of this
module are for applications, and become methods of `MQ` and `AsyncMQ`.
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
    - "signal": sets the `fatal` flag of a signal that the job has received. The signal's value
      does not change.
    """
    name: str = ""
    value: Any = None
    fatal: bool = False
    """Whether this record made the job's attempt fail. If so, retrying the job restarts a "wait" or
    "gather", and sending a new signal replaces a "signal"."""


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
    """Sends a signal to a job.

    A client that retries this request sends the same `call_id` again. The store then recognizes the
    retry, and does not report the signal as a duplicate.
    """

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
    """Send a signal to a job, and return the job. The job receives `value`, which is up to 64 KiB
    of JSON, as the result of `wait_signal(name)`. You can send the signal before the job waits.

    If the job already has a signal with this name, the earlier signal is kept, and the returned
    job's `duplicate` is true. There is one exception: if the job failed because the earlier value
    did not fit the `type` of its `wait_signal`, the new signal replaces the earlier signal.

    If the job had already ended, its `finished` is true. A failed job keeps the signal, and
    receives it after `retry_job`.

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
