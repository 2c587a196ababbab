"""Validates the jobs of an enqueue request, without reading the database."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from mqlite.engine.messages import send
from mqlite.engine.names import check_choice, check_name, check_range
from mqlite.errors import InvalidArgument, MessageTooLarge
from mqlite.types.jobs import (
    MAX_CONCURRENCY_OR_RATE,
    MAX_DEPENDENCIES,
    MAX_JOBS_PER_ENQUEUE,
    MAX_QUOTA,
    CancelCall,
    Limit,
    OutJob,
)
from mqlite.types.limits import (
    DEFAULT_MAX_MESSAGE_BYTES,
    MAX_NAME_BYTES,
    MAX_PRIORITY,
    MAX_PROPERTIES,
    MAX_TEXT_BYTES,
)

_MAX_TIME_MS: Final = 2**60
"""The limit on a job's times and durations. A sum of several of them still fits into 64 bits."""
_TIME_FIELDS: Final = [name for name in OutJob.__struct_fields__ if name.endswith("_ms")]
_get_time_fields: Final = attrgetter(*_TIME_FIELDS)


def is_clearly_valid(job: OutJob, metadata_chars: int, max_bytes: int) -> bool:
    """Quickly accepts a usual job that has no keys, `after` or `on_cancel`. It must accept nothing
    that `check_jobs` refuses. `metadata_chars` is the `metadata_length` of the job's message."""
    message, id_ = job.message, job.id
    return (
        type(id_) is type(job.queue) is str
        and id_.isascii()
        and id_.isprintable()
        and 0 < len(id_) <= MAX_NAME_BYTES
        and max_bytes >= len(message.body) <= DEFAULT_MAX_MESSAGE_BYTES
        and metadata_chars <= MAX_TEXT_BYTES // 4  # A character takes up to four bytes.
        and len(message.properties) <= MAX_PROPERTIES
        and abs(message.priority) <= MAX_PRIORITY
        and not (job.if_failed or job.debounce_ms or job.max_debounce_ms)
        and not (job.scheduled_at_ms and job.delay_ms)
        and type(job.scheduled_at_ms) is type(job.delay_ms) is int
        and type(job.ttl_ms) is type(job.retain_ms) is int
        # The union of the bits is negative or too large if any of the times is.
        and 0 <= job.scheduled_at_ms | job.delay_ms | job.ttl_ms | job.retain_ms <= _MAX_TIME_MS
    )


def check_jobs(jobs: Sequence[OutJob], max_bytes: int) -> None:
    """Validates the jobs of one request. `max_bytes` limits the size of each job's message. Raises
    InvalidArgument, MessageTooLarge."""
    if len(jobs) > MAX_JOBS_PER_ENQUEUE:
        raise MessageTooLarge(
            f"{len(jobs)} jobs in one request, the limit is {MAX_JOBS_PER_ENQUEUE}"
        )
    dependency_count = sum([len(job.after) for job in jobs])
    if dependency_count > MAX_DEPENDENCIES:
        raise MessageTooLarge(
            f"after names {dependency_count} jobs in one request, the limit is {MAX_DEPENDENCIES}; put a"
            " single job between two large groups"
        )
    # In a batch, an error names the index of its job.
    error_prefix_template = "jobs[{}]." if len(jobs) > 1 else ""
    send.check_messages([job.message for job in jobs], max_bytes, error_prefix_template)
    seen_ids: set[str] = set()
    for index, job in enumerate(jobs):
        try:
            _check_job(job)
            if job.id and job.id in seen_ids:
                raise InvalidArgument(f"id {job.id!r} is given twice")
        except InvalidArgument as error:
            raise InvalidArgument(f"{error_prefix_template.format(index)}{error}") from None
        seen_ids.add(job.id)
    if calls := [call for job in jobs for call in job.on_cancel]:
        _check_cancel_calls(calls, seen_ids - {""}, max_bytes)


def _check_cancel_calls(calls: Sequence[CancelCall], job_ids: set[str], max_bytes: int) -> None:
    if len(calls) > MAX_JOBS_PER_ENQUEUE or sum(len(c.steps) for c in calls) > MAX_DEPENDENCIES:
        raise MessageTooLarge(
            f"one request can have {MAX_JOBS_PER_ENQUEUE} on_cancel jobs, with {MAX_DEPENDENCIES} steps in all"
        )
    for call in calls:
        if not call.steps or not job_ids.issuperset(call.steps):
            raise InvalidArgument("on_cancel needs all steps of its chain in the same request")
        if call.job.after or call.job.on_cancel or call.job.id in job_ids:
            raise InvalidArgument("on_cancel must be a separate job, without after or on_cancel")
        send.check_messages([call.job.message], max_bytes, "on_cancel.")
        try:
            _check_job(call.job)
        except InvalidArgument as error:
            raise InvalidArgument(f"on_cancel.{error}") from None


def _check_job(job: OutJob) -> None:
    if job.id:
        check_name(job.id, "id")
    if job.unique:
        check_name(job.unique, "unique")
    for id_ in job.after:
        check_name(id_, "after")
    if any(times := _get_time_fields(job)):
        for field, value in zip(_TIME_FIELDS, times, strict=True):
            check_range(field, value, 0, _MAX_TIME_MS)
    if job.scheduled_at_ms and job.delay_ms:
        raise InvalidArgument("delay_ms cannot be combined with scheduled_at_ms")
    if job.debounce_ms and (job.scheduled_at_ms or job.delay_ms or job.after):
        raise InvalidArgument("debounce cannot be combined with a time, a delay or after")
    if job.if_failed and not job.after:
        raise InvalidArgument("if_failed needs after, the jobs whose failure it handles")
    if job.debounce_ms and not job.unique:
        raise InvalidArgument("debounce needs unique, the key that identifies duplicates")
    if job.max_debounce_ms and not job.debounce_ms:
        raise InvalidArgument("max_debounce needs debounce")
    if job.limit:
        _check_limit(job.limit)


def _check_limit(limit: Limit) -> None:
    check_name(limit.key, "limit.key")
    check_range("limit.concurrency", limit.concurrency, 0, MAX_CONCURRENCY_OR_RATE)
    check_range("limit.rate", limit.rate, 0, MAX_CONCURRENCY_OR_RATE)
    check_range("limit.per_ms", limit.per_ms, 0, _MAX_TIME_MS)
    if limit.has_options:
        check_choice("limit.count", limit.count, ("attempts", "starts"))
        check_range("limit.quota", limit.quota, 0, MAX_QUOTA)
        check_range("limit.cost", limit.cost, 0, MAX_QUOTA)
        check_range("limit.share_concurrency", limit.share_concurrency, 0, MAX_CONCURRENCY_OR_RATE)
        if limit.share:
            check_name(limit.share, "limit.share")
        if limit.count == "starts" and not (limit.rate or limit.quota):
            raise InvalidArgument("limit.count 'starts' needs a rate or a quota")
        if limit.cost > limit.quota:
            raise InvalidArgument(limit._describe_excess_cost())
    needs_period = bool(limit.rate or limit.quota)
    is_empty = not (limit.concurrency or limit.share_concurrency or needs_period)
    if is_empty or needs_period != bool(limit.per_ms):
        raise InvalidArgument(
            "limit needs a concurrency, or a rate and its period, or both; a quota needs the period too"
        )
