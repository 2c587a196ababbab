"""Jobs that save their place: checkpoints, parking, signals and children."""

from __future__ import annotations

from typing import Any

from mqlite.requests import checks
from mqlite.requests.base import Asking, Request
from mqlite.requests.jobs import JobRef, id_of
from mqlite.requests.settling import Release
from mqlite.types.integers import Int64
from mqlite.types.job_steps import ChildPage, JobStep, StepPage
from mqlite.types.jobs import Job, OutJob, new_call_id


class SaveCheckpoint(Request[bool]):
    """Stores a value for the job of a locked message, and returns whether it did. A `step` keeps its
    first value, and a `checkpoint` its last. The kind `wait` records that a wait has timed out, and
    `gather` that a child did not complete."""

    queue: str = ""
    seq_number: Int64 = 0
    lock_token: str = ""
    kind: str = "checkpoint"
    name: str = ""
    value: Any = None
    fatal: bool = False


class Park(Release):
    """Releases a job until its `sleep` or `wait` of this name is over. `after_ms` sets the deadline
    the first time; a wait without one has 0. Without a `kind` the job can continue immediately."""

    kind: str = ""
    name: str = ""


class Gather(Release):
    """Releases a job until its children of this name have ended. They are enqueued the first time."""

    name: str = ""
    jobs: list[OutJob] = []


class SignalJob(Request[Job]):
    """A client repeats the `call_id` when it retries, so that its own signal is no duplicate."""

    id: str = ""
    name: str = ""
    value: Any = None
    call_id: Int64 = 0


class ListSteps(Request[StepPage]):
    """Up to `limit` steps with a number above `after`; with a `name`, only those that have it."""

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
    """Send a job the signal that its `wait_signal(name)` returns, before or during the wait. The `value`
    is up to 64 KiB of JSON.

    Returns the job. It is a `duplicate` if it already has a signal of this name, which stays; and it
    is `finished` if the signal came too late. Raises NotFound, MessageTooLarge."""
    return SignalJob(
        id=id_of(job, "job"),
        name=checks.text(name, "name"),
        value=checks.result(value, "the signal's value"),
        call_id=new_call_id(),
    )


def list_steps(job: JobRef) -> Asking[list[JobStep]]:
    """A job's steps, checkpoints, waits and signals, oldest first. The one whose state is `waiting` is
    what the job waits for. Raises NotFound."""
    steps: list[JobStep] = []
    id_, after = id_of(job, "job"), 0
    while True:
        page: StepPage = yield ListSteps(id=id_, after=after)
        steps += page.steps
        if not (after := page.next_after):
            return steps


def list_children(job: JobRef, name: str) -> Asking[list[Job]]:
    """The children of a job's `gather` of this name, in order and with their results; none before it
    has created them. Raises NotFound."""
    children: list[Job] = []
    id_, offset = id_of(job, "job"), 0
    while True:
        page: ChildPage = yield ListChildren(id=id_, name=checks.text(name, "name"), offset=offset)
        children += page.jobs
        if not (offset := page.next_offset):
            return children
