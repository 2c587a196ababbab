"""Requests that manage schedules.

A *schedule* sends a message to a queue or topic at the times that a cron expression gives. Each
such occasion is a *run*. In this module, `queue` is the name of that queue or topic.

The functions validate their arguments and build the requests. Applications call the functions as
methods of `MQ` and `AsyncMQ`, which execute the requests. A function that needs a request's result
is a generator: it yields the request, and receives the result as the value of `yield`.
"""

from __future__ import annotations

from datetime import datetime
from typing import Final, TypeVar, Unpack

import msgspec

from mqlite.durations import to_ms
from mqlite.errors import Unsupported
from mqlite.requests import checks
from mqlite.requests.base import Request, RequestGenerator
from mqlite.types.integers import MAX_INT64, Int64
from mqlite.types.messages import SendFields
from mqlite.types.schedules import (
    DEFAULT_LISTED_RUNS,
    DEFAULT_NEXT_RUNS,
    MAX_LISTED_RUNS,
    MAX_NEXT_RUNS,
    Schedule,
    ScheduleConfig,
    ScheduleRun,
    ScheduleSettings,
)
from mqlite.types.times import from_epoch_ms

T = TypeVar("T")

MAX_SCHEDULES_PER_PAGE: Final = 1000
"""The largest number of schedules in one page of `list_schedules`."""


class CreateSchedule(Request[Schedule]):
    queue: str = ""
    schedule: ScheduleConfig = msgspec.field(default_factory=ScheduleConfig)


class OfSchedule(Request[T]):
    """The base class of requests about one existing schedule. `queue` is needed only if several
    queues have a schedule with this `name`."""

    queue: str = ""
    name: str = ""


class UpdateSchedule(OfSchedule[Schedule]):
    """Replaces a schedule. If `version` is given, it must match the schedule's current version."""

    schedule: ScheduleConfig = msgspec.field(default_factory=ScheduleConfig)
    version: Int64 | None = None


class PauseSchedule(OfSchedule[None]):
    pass


class ResumeSchedule(OfSchedule[None]):
    pass


class DeleteSchedule(OfSchedule[None]):
    pass


class RunSchedule(OfSchedule[ScheduleRun]):
    force: bool = False


class ScheduleRuns(OfSchedule[list[ScheduleRun]]):
    """Lists a schedule's runs; if `before_ms` is given, only those scheduled before that time."""

    before_ms: Int64 = 0
    limit: Int64 = 0


class NextRuns(Request[list[int]]):
    cron: str = ""
    timezone: str = "UTC"
    limit: Int64 = 0


class ListSchedules(Request[list[Schedule]]):
    pass


class PageSchedules(Request[list[Schedule]]):
    """Lists one page of schedules. `after_queue` and `after_name` identify the last schedule of the
    previous page, and are empty for the first page."""

    after_queue: str = ""
    after_name: str = ""
    limit: Int64 = 0


def create_schedule(
    name: str, *, queue: str, cron: str, **settings: Unpack[ScheduleSettings]
) -> Request[Schedule]:
    """Create a schedule, which sends a message to a queue or topic at the times that `cron` gives.

    `settings` has the message's `body` and its other fields, as for `send`. It can also have these
    options, which `ScheduleConfig` explains in full:

    - `timezone`: the time zone of `cron`, by default "UTC".
    - `misfire_policy` and `misfire_grace`: whether to make up for missed runs.
    - `overlap_policy`: what a run does if the previous run's message is still unfinished.
    - `clock_change`: how to treat a time that a daylight saving change skips or repeats.

    Deleting the queue deletes its schedules.

    Raises NameConflict if the queue already has a schedule with this name. Also raises NotFound,
    GroupRequired or MessageTooLarge.
    """
    return CreateSchedule(queue=queue, schedule=build_schedule_config(name, cron, settings))


def update_schedule(
    name: str,
    *,
    cron: str,
    queue: str = "",
    version: int | None = None,
    **settings: Unpack[ScheduleSettings],
) -> Request[Schedule]:
    """Replace a schedule. Omitted settings return to their defaults, and the next run is computed
    from the current time.

    To detect concurrent changes, pass the `version` of the schedule that you last read. The call
    then raises VersionConflict if the schedule has changed since. It can also raise the errors of
    `create_schedule`.
    """
    if version is not None:
        checks.validate_integer(version, "version", 1, MAX_INT64)
    config = build_schedule_config(name, cron, settings)
    return UpdateSchedule(queue=queue, name=name, schedule=config, version=version)


def pause_schedule(name: str, *, queue: str = "") -> Request[None]:
    """Pause a schedule. `queue` is needed if the name is ambiguous. Raises NotFound."""
    return PauseSchedule(queue=queue, name=name)


def resume_schedule(name: str, *, queue: str = "") -> Request[None]:
    """Resume a paused schedule. Its `misfire_policy` decides whether it makes up for the runs that
    it missed during the pause. Raises NotFound."""
    return ResumeSchedule(queue=queue, name=name)


def delete_schedule(name: str, *, queue: str = "") -> Request[None]:
    """Delete a schedule and its history of runs. The messages that it has already sent are not
    deleted. Raises NotFound."""
    return DeleteSchedule(queue=queue, name=name)


def run_schedule(name: str, *, queue: str = "", force: bool = False) -> Request[ScheduleRun]:
    """Start an extra run now, even if the schedule is paused. The regular runs keep their times.

    If the previous run's message is still unfinished, the schedule's `overlap_policy` may skip or
    postpone the extra run. Pass `force=True` to ignore that policy.

    Raises NotFound, NoSubscription or GroupRequired.
    """
    return RunSchedule(queue=queue, name=name, force=checks.validate_bool(force, "force"))


def schedule_runs(
    name: str, *, queue: str = "", before_ms: int = 0, limit: int = DEFAULT_LISTED_RUNS
) -> Request[list[ScheduleRun]]:
    """List a schedule's latest runs, newest first.

    To get the next page, take the last run of this page and pass its `scheduled_for_ms` as
    `before_ms`. Finished runs are kept for 30 days by default; the `retain_runs` option of
    `mqlite.open` changes that. Raises NotFound.
    """
    return ScheduleRuns(
        queue=queue,
        name=name,
        before_ms=checks.validate_integer(before_ms, "before_ms", 0, MAX_INT64),
        limit=checks.validate_integer(limit, "limit", 1, MAX_LISTED_RUNS),
    )


def next_runs(
    cron: str, *, timezone: str = "UTC", limit: int = DEFAULT_NEXT_RUNS
) -> RequestGenerator[list[datetime]]:
    """Return the next times at which a schedule with this cron expression would be due, in UTC.
    Raises InvalidArgument."""
    times_ms: list[int] = yield NextRuns(
        cron=checks.validate_text(cron, "cron"),
        timezone=checks.validate_text(timezone, "timezone"),
        limit=checks.validate_integer(limit, "limit", 1, MAX_NEXT_RUNS),
    )
    return [from_epoch_ms(at) for at in times_ms]


def list_schedules(
    *, after: Schedule | None = None, limit: int = 0
) -> RequestGenerator[list[Schedule]]:
    """List the schedules, sorted by queue or topic and then by name.

    Without a `limit`, this returns all schedules. With a `limit`, it returns one page. To get the
    next page, pass this page's last schedule as `after`.

    A page holds at most 32 MiB, so a short page is not always the last. Continue until a page is
    empty.
    """
    page_size = (
        checks.validate_integer(limit, "limit", 0, MAX_SCHEDULES_PER_PAGE) or MAX_SCHEDULES_PER_PAGE
    )
    schedules: list[Schedule] = []
    while True:
        queue, name = (after.queue, after.name) if after else ("", "")
        try:
            page: list[Schedule] = yield PageSchedules(
                after_queue=queue, after_name=name, limit=page_size
            )
        except Unsupported:  # an older broker has no paging, so fetch all and cut the page here
            page = yield ListSchedules()
            remaining = [each for each in page if (each.queue, each.name) > (queue, name)]
            return remaining[: limit or None]
        schedules += page
        if limit or not page:
            return schedules
        after = page[-1]


def build_schedule_config(name: str, cron: str, settings: ScheduleSettings) -> ScheduleConfig:
    """Builds a schedule's configuration from the application's arguments. Raises
    InvalidArgument."""
    checks.check_known_keys(settings, ScheduleSettings, "setting")
    fields: SendFields = {  # type: ignore[assignment]
        field: value for field, value in settings.items() if field in SendFields.__annotations__
    }
    return ScheduleConfig(
        name=checks.validate_text(name, "name"),
        cron=checks.validate_text(cron, "cron"),
        timezone=checks.validate_text(settings.get("timezone", "UTC"), "timezone"),
        message=checks.build_out_message(settings.get("body", b""), fields),
        misfire_policy=checks.validate_text(
            settings.get("misfire_policy", "fire_once"), "misfire_policy"
        ),
        misfire_grace_ms=to_ms(settings.get("misfire_grace", 0), "misfire_grace"),
        overlap_policy=checks.validate_text(
            settings.get("overlap_policy", "skip"), "overlap_policy"
        ),
        clock_change=checks.validate_text(settings.get("clock_change", "literal"), "clock_change"),
    )
