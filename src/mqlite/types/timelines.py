"""What the console draws on a job's timeline, in addition to the job's records."""

from __future__ import annotations

import msgspec

from mqlite.types.activity import JobAttempt, StepTiming
from mqlite.types.jobs import Job


class TimedAttempt(JobAttempt, kw_only=True, omit_defaults=True):
    """An attempt with the steps that its worker has reported."""

    steps: list[StepTiming] = []


class RelatedJob(msgspec.Struct, kw_only=True, omit_defaults=True):
    """What a listing omits of a job that is drawn next to another."""

    if_failed: bool = False
    """Whether it is an `on_failure` job."""
    started_at_ms: int = 0
    """When its running or final attempt started, or 0 if no worker has reported that."""


class PendingCleanup(msgspec.Struct, kw_only=True, omit_defaults=True):
    """An `on_cancel` call that is not a job yet. `engine/state/jobs/cancel_calls.py` explains its
    `status`."""

    id: str
    queue: str
    subject: str = ""
    status: str


class Timeline(msgspec.Struct, kw_only=True):
    attempts: list[TimedAttempt] = []
    related: dict[str, RelatedJob] = {}
    """The related jobs and the cleanups, by id."""
    cleanups: list[Job] = []
    """The `on_cancel` jobs that were enqueued for the job, or for a related job."""
    pending_cleanups: list[PendingCleanup] = []
    reported_cost: int = 0
    """The job's latest `report_cost`, or 0."""
    failure_handler: str = ""
    """The id of the job that its task's `on_failure` has last enqueued for it."""
    handled_failure: str = ""
    """For such a job, the id of the job that had failed."""
