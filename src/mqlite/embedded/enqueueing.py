"""Builds the operation for an enqueue, and logs the unique jobs that different calls share."""

from __future__ import annotations

from typing import Final

from mqlite.engine.jobs import job_enqueueing
from mqlite.engine.jobs.unique_jobs import PropertyCheck
from mqlite.engine.steps import Operation
from mqlite.requests.jobs import Enqueue
from mqlite.runtime.safe_logging import get_logger
from mqlite.runtime.single_warnings import SingleWarnings
from mqlite.types.jobs import Job

tasks_with_shared_jobs: Final = SingleWarnings(max_keys=1000)
"""The tasks that this process has logged. It has a limit, because a broker's clients name them."""


def build_enqueue(request: Enqueue, max_bytes: int) -> Operation[list[Job]]:
    names = request.inherited_properties
    check = PropertyCheck(names, _log_shared_job) if names else None
    return job_enqueueing.enqueue(request.jobs, max_bytes, request.call_id, check)


def _log_shared_job(task: str, description: str) -> None:
    if tasks_with_shared_jobs.is_first(hash(task)):  # A name can be long, and its hash is not.
        get_logger("mqlite").warning("%s", description)
