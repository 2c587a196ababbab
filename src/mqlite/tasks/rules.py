"""Validates the options of a task, and builds its jobs and its schedule from them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from time import time_ns
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from mqlite.cron import Cron
from mqlite.durations import to_ms
from mqlite.errors import InvalidArgument
from mqlite.receiver.signatures import effective_signature
from mqlite.requests import checks, jobs
from mqlite.runtime.uuids import new_uuid
from mqlite.tasks.keys import TaskKeys
from mqlite.tasks.options import TaskBehavior
from mqlite.tasks.retries import RetryPolicy
from mqlite.types.jobs import OutJob
from mqlite.types.schedules import RunJob, ScheduleConfig

_JSON: Final = "application/json"
_OPTIONS_STORED_IN_JOB: Final = ("ttl", "retain", "keep_arguments", "debounce", "max_debounce")


class JobTemplate(NamedTuple):
    """A validated job that still lacks its body, id, unique key and concurrency limit.

    A `has_` flag is true if the application has set that field with `Task.using`. `build_job` then
    keeps the field instead of computing it.
    """

    job: OutJob
    keys: TaskKeys
    has_id: bool
    has_unique: bool
    has_limit: bool

    def build_job(self, body: bytes, args: Sequence[Any], kwargs: Mapping[str, Any]) -> OutJob:
        """Returns the job for one call. `body` is the encoded form of `args` and `kwargs`."""
        job = replace(self.job, message=replace(self.job.message, body=body))
        if not self.has_id:
            job.id = new_uuid(time_ns() // 1_000_000)
        if not self.has_unique:
            job.unique = self.keys.unique_key_of_call(
                args, kwargs, default_to_all_arguments=job.debounce_ms > 0
            )
        if not self.has_limit:
            job.limit = self.keys.limit_of_call(args, kwargs)
        if not job.unique:  # debouncing merges calls by their unique key
            job.debounce_ms = job.max_debounce_ms = 0
        return job


class TaskRules:
    """The rules for enqueueing and retrying one task, shared by `App` and the Django backend."""

    def __init__(
        self,
        name: str,
        function: Callable[..., Any],
        options: TaskBehavior,
        extra_attempts_after_crash: int = 0,
    ) -> None:
        """Raises InvalidArgument. `extra_attempts_after_crash` is the number of extra attempts that are allowed
        only after a worker has crashed."""
        self.name = name
        self.retry_policy = RetryPolicy(options, extra_attempts_after_crash)
        self.timeout_ms = checks.to_positive_ms(options.get("timeout"), "timeout")
        self.keys = TaskKeys(name, function, options)
        self._job_options: dict[str, Any] = {
            key: value for key, value in options.items() if key in _OPTIONS_STORED_IN_JOB
        }
        jobs.job("", **self._job_options)  # only to validate the options
        self._timezone = options.get("timezone", "UTC")
        self.cron = _cron_expression(options)
        if self.cron:
            # Validate the expression, and check that the task can be called without arguments.
            # `reject_oversized_steps` refuses an interval that exceeds its field, such as `*/90` for minutes.
            Cron.parse(self.cron, self._timezone, reject_oversized_steps=True)
            try:
                effective_signature(function, lenient=True).bind()
            except TypeError as error:
                raise InvalidArgument(
                    f"periodic task {name} is called without arguments: {error}"
                ) from None

    def build_job_template(self, fields: Mapping[str, Any]) -> JobTemplate:
        """Builds a job template. `fields` holds the queue and other arguments of `mqlite.job`,
        which override the task's options. Raises InvalidArgument."""
        options: dict[str, Any] = {**self._job_options, **fields}
        if "debounce" not in fields and any(options.get(key) for key in ("at", "delay", "after")):
            # `using` has set when the job runs, which overrides the task's own debouncing.
            options.pop("debounce", None)
        if "max_debounce" not in fields and not options.get("debounce"):
            options.pop("max_debounce", None)
        if options.get("unique"):
            options["unique"] = self.keys.prefix_with_task_name(
                checks.validate_text(options["unique"], "unique")
            )
        if after := options.get("after"):
            is_collection = isinstance(after, Iterable) and not isinstance(after, str)
            options["after"] = [
                getattr(each, "id", each) for each in (after if is_collection else [after])
            ]
        if options.get("ttl") is not None:
            # A task's `ttl` limits only when an attempt may start, so a running job must not
            # expire.
            options["expire_running"] = False
        job = jobs.job(options.pop("queue"), subject=self.name, content_type=_JSON, **options)
        return JobTemplate(
            job, self.keys, bool(options.get("id")), "unique" in options, "limit" in options
        )

    def build_schedule(self, priority: int, body: bytes = b"{}") -> ScheduleConfig:
        """Returns the schedule of a periodic task. If the task has a `ttl`, a run that was missed
        by more than the `ttl` is skipped."""
        job = self.build_job_template(
            {"queue": "", "priority": priority, "debounce": None}
        ).build_job(body, (), {})
        return ScheduleConfig(
            name=self.name,
            cron=self.cron,
            timezone=self._timezone,
            message=job.message,
            misfire_policy="within" if job.ttl_ms else "fire_once",
            misfire_grace_ms=job.ttl_ms,
            clock_change="once",
            job=RunJob(**{field: getattr(job, field) for field in RunJob.__struct_fields__}),
        )


def _cron_expression(options: TaskBehavior) -> str:
    """The cron expression of `cron` or `every`; empty for a task that is not periodic."""
    if "every" not in options:
        if "cron" in options and not checks.validate_text(options["cron"], "cron").strip():
            raise InvalidArgument("cron must not be empty")
        return options.get("cron", "")
    if "cron" in options:
        raise InvalidArgument("give either cron or every, not both")
    ms = to_ms(options["every"], "every")
    units = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
    # Use the largest unit that divides the interval.
    return next(f"@every {ms // size}{unit}" for unit, size in units.items() if ms % size == 0)
