"""The request that enqueues a new job from a finished one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from mqlite.requests.base import Request, RequestGenerator
from mqlite.requests.jobs import JobRef, resolve_job_id
from mqlite.types.jobs import Job

if TYPE_CHECKING:
    from uuid import UUID


class RerunJob(Request[Job]):
    id: str = ""
    new_id: str = ""
    from_step: str = ""
    kwargs: dict[str, msgspec.Raw] = {}
    secret: list[str] = []
    """The names of the `kwargs` that listings must mask."""
    parameters: list[str] | None = None
    """The names of the task's parameters in order, if the caller knows the task."""


def rerun_job(
    job: JobRef,
    *,
    from_step: str | None = None,
    kwargs: Mapping[str, Any] | None = None,
    id: str | UUID | None = None,
) -> RequestGenerator[Job]:
    """Enqueue a new job from a finished one."""
    new_job: Job = yield RerunJob(id=resolve_job_id(job, "job"))
    return new_job
