"""Requests that manage schedules, which send a message to a queue or topic at the times of a cron
expression.

The functions validate their arguments and build the requests. `requests/base.py` makes them methods
of `MQ` and `AsyncMQ`. A generator function yields each request, and is sent that request's result.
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
    """A request about one schedule. `queue` is needed only if several schedules have that name."""

    queue: str = ""
    name: str = ""


class UpdateSchedule(OfSchedule[Schedule]):
    """Replaces a schedule. Without a `version`, it does so unconditionally."""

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
    """Lists the page of schedules that follows the schedule `after_name` of `after_queue`. If both
    are empty, it lists the first page."""

    after_queue: str = ""
    after_name: str = ""
    limit: Int64 = 0


def create_schedule(
    name: str, *, queue: str, cron: str, **settings: Unpack[ScheduleSettings]
) -> Request[Schedule]:
    """Send a message to a queue or topic at the times of a cron expression.

    `settings` are the `timezone` ("UTC"), the message's `body` and fields, `misfire_policy` with
    `misfire_grace`, and `overlap_policy`; see `ScheduleConfig`. Deleting the queue deletes its
    schedules. Raises NotFound, GroupRequired, MessageTooLarge, and NameConflict if the queue has a
    schedule with that name.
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
    """Replace a schedule; omitted settings return to their defaults, and its next run is computed
    from now. Raises what `create_schedule` raises, and VersionConflict if `version` is outdated."""
    if version is not None:
        checks.validate_integer(version, "version", 1, MAX_INT64)
    config = build_schedule_config(name, cron, settings)
    return UpdateSchedule(queue=queue, name=name, schedule=config, version=version)


def pause_schedule(name: str, *, queue: str = "") -> Request[None]:
    """Pause a schedule. `queue` is needed if the name is ambiguous. Raises NotFound."""
    return PauseSchedule(queue=queue, name=name)


def resume_schedule(name: str, *, queue: str = "") -> Request[None]:
    """Resume a schedule; its misfire policy applies to missed times. Raises NotFound."""
    return ResumeSchedule(queue=queue, name=name)


def delete_schedule(name: str, *, queue: str = "") -> Request[None]:
    """Delete a schedule and its history; messages that it has sent stay. Raises NotFound."""
    return DeleteSchedule(queue=queue, name=name)


def run_schedule(name: str, *, queue: str = "", force: bool = False) -> Request[ScheduleRun]:
    """Run a schedule now, even a paused one, without changing its regular times. The overlap policy
    may skip or queue the run, unless `force` is true. Raises NotFound, NoSubscription,
    GroupRequired."""
    return RunSchedule(queue=queue, name=name, force=checks.validate_bool(force, "force"))


def schedule_runs(
    name: str, *, queue: str = "", before_ms: int = 0, limit: int = DEFAULT_LISTED_RUNS
) -> Request[list[ScheduleRun]]:
    """List a schedule's latest runs, newest first. For the next page, pass the last
    `scheduled_for_ms` as `before_ms`. Finished runs are kept for 30 days, or for the `retain_runs`
    of `mqlite.open`. Raises NotFound."""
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
    """List the schedules, sorted by queue or topic and then by name, optionally starting `after` a
    given one. With a `limit`, it returns one page, which also ends at 32 MiB; continue until a page
    is empty."""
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
        except Unsupported:  # an older broker can only list all schedules, so filter them here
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
