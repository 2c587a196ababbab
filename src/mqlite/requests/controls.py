"""Requests that change waiting work: pauses, overrides of limits, and updates of jobs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

import msgspec

from mqlite.durations import to_epoch_ms, to_ms
from mqlite.errors import InvalidArgument
from mqlite.requests import checks
from mqlite.requests.base import Request, RequestGenerator
from mqlite.requests.jobs import JobRef, resolve_job_id
from mqlite.runtime.user_warnings import warn_at_user_code
from mqlite.serialization.encoders import to_json
from mqlite.types.controls import LIMITS_PER_PAGE, LimitInfo, PausedTask
from mqlite.types.integers import Int64
from mqlite.types.jobs import MAX_CONCURRENCY_OR_RATE, Job
from mqlite.types.limits import MAX_PRIORITY
from mqlite.types.times import Duration, When


class PauseTask(Request[str]):
    """Returns a warning, or ""."""

    name: str = ""


class ResumeTask(Request[None]):
    name: str = ""


class ListPausedTasks(Request[list[PausedTask]]):
    pass


class SetLimit(Request[str]):
    """Returns a warning, or "". A field with its default leaves that part of the override as it is."""

    key: str = ""
    concurrency: Int64 = 0
    rate: Int64 = 0
    per_ms: Int64 = 0
    paused: bool | None = None
    pause_ms: Int64 = 0


class ResetLimit(Request[None]):
    key: str = ""


class PauseOwnLimit(Request[None]):
    """Pauses the limit key of a leased job, for at most an hour."""

    queue: str = ""
    seq_number: Int64 = 0
    lock_token: str = ""
    pause_ms: Int64 = 0


class ListLimits(Request[list[LimitInfo]]):
    after_key: str = ""
    only_overridden: bool = False


class UpdateJob(Request[Job]):
    id: str = ""
    kwargs: dict[str, msgspec.Raw] = {}
    unset: list[str] = []
    priority: Int64 | None = None
    scheduled_at_ms: Int64 | None = None
    delay_ms: Int64 | None = None


def pause_task(name: str) -> RequestGenerator[None]:
    """Hold a task's present and future jobs, in all queues, until `resume_task`.

    Running jobs finish. A held job is `deferred`, keeps its place, and uses no attempt and no slot
    of its limit. Warns of workers that are too old to obey.
    """
    if warning := (yield PauseTask(name=checks.validate_text(name, "name"))):
        warn_at_user_code(warning)


def resume_task(name: str) -> Request[None]:
    """Let a paused task's jobs run. Does nothing if the task is not paused."""
    return ResumeTask(name=checks.validate_text(name, "name"))


def list_paused_tasks() -> Request[list[PausedTask]]:
    """List the paused tasks by name."""
    return ListPausedTasks()


def set_limit(
    key: str,
    *,
    concurrency: int | None = None,
    rate: int | None = None,
    per: Duration | None = None,
    paused: bool | Duration | None = None,
) -> RequestGenerator[None]:
    """Override a limit for waiting and new jobs, until `reset_limit`. Running jobs finish.

    Whatever is not given stays as it is; the period of a new rate is one minute by default.
    `paused` is True, False or a duration, which never shortens an earlier pause. Warns of workers
    that are too old to obey.
    """
    request = SetLimit(
        key=checks.validate_text(key, "key"), per_ms=checks.to_positive_ms(per, "per")
    )
    if concurrency is not None:
        request.concurrency = checks.validate_integer(
            concurrency, "concurrency", 1, MAX_CONCURRENCY_OR_RATE
        )
    if rate is not None:
        request.rate = checks.validate_integer(rate, "rate", 1, MAX_CONCURRENCY_OR_RATE)
    if paused is None or isinstance(paused, bool):
        request.paused = paused
    else:
        request.pause_ms = max(to_ms(paused, "paused"), 1)  # A `Retry-After` may be 0.
    if warning := (yield request):
        warn_at_user_code(warning)


def reset_limit(key: str) -> Request[None]:
    """Remove a key's override and pause, if it has any, so that each job's own limit applies."""
    return ResetLimit(key=checks.validate_text(key, "key"))


def list_limits() -> RequestGenerator[list[LimitInfo]]:
    """List the limit keys that are in use or overridden, with their running and waiting jobs."""
    limits: list[LimitInfo] = []
    while True:
        page = yield ListLimits(after_key=limits[-1].key if limits else "")
        limits += page
        if len(page) < LIMITS_PER_PAGE:
            return limits


def update_job(
    job: JobRef,
    *,
    kwargs: Mapping[str, Any] | None = None,
    unset: Iterable[str] = (),
    priority: int | None = None,
    at: When | None = None,
) -> Request[Job]:
    """Correct a waiting or failed job. It keeps its id, keys and dependents, and the returned job
    names its `kept_steps` and `kept_signals`. A failed job then needs `retry_job`.

    `kwargs` replaces or adds the named arguments, also those that were passed by position, and
    `unset` removes arguments. The worker checks them when the job runs.

    Raises InvalidArgument for a running job, for the arguments of a job with a unique key, and for
    `at` if the job has failed or is in a wait. Raises NotFound, MessageTooLarge.
    """
    if kwargs is not None and not isinstance(kwargs, Mapping):
        raise InvalidArgument(f"kwargs must be a dict, got {type(kwargs).__name__}")
    request = UpdateJob(id=resolve_job_id(job, "job"))
    for name, value in (kwargs or {}).items():
        request.kwargs[checks.validate_text(name, "a key of kwargs")] = msgspec.Raw(
            to_json(value, f"argument {name!r}")
        )
    request.unset = [
        checks.validate_text(name, "unset") for name in checks.validate_collection(unset, "unset")
    ]
    if priority is not None:
        request.priority = checks.validate_integer(
            priority, "priority", -MAX_PRIORITY, MAX_PRIORITY
        )
    due = checks.validate_at_or_delay(at, None)
    if isinstance(due, datetime):
        request.scheduled_at_ms = to_epoch_ms(due, "at", now=0)
    elif due is not None:
        request.delay_ms = to_ms(due, "at")
    return request
