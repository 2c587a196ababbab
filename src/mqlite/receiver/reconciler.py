"""Makes the stored schedules match the cron functions and periodic tasks in the code.

A `RequestGenerator` generator yields database requests, and is sent their results.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress

from mqlite.errors import NameConflict, NotFound, VersionConflict
from mqlite.requests.base import RequestGenerator
from mqlite.requests.schedules import CreateSchedule, DeleteSchedule, UpdateSchedule, list_schedules
from mqlite.types.schedules import Schedule, ScheduleConfig

Schedules = Mapping[tuple[str, str], ScheduleConfig]
"""Schedule settings, by queue and schedule name."""

_suspended = False


def set_suspended(suspended: bool) -> None:
    """Turns `reconcile` off or on for the whole process.

    A child process that joins a running worker turns it off, because its code may be older than the
    stored schedules. The flag is global because the application may call `App.prepare` during its
    import.
    """
    global _suspended
    _suspended = suspended


class DeclaredSchedules(ABC):
    """The declared (`configs`) schedules of one kind, with rules to update and delete them."""

    configs: Schedules

    def prepare(
        self, existing_schedules: Mapping[tuple[str, str], Schedule]
    ) -> RequestGenerator[None]:
        """Runs before any schedule changes, and may raise."""
        yield from ()  # a generator, so that an override can yield requests

    def is_outdated(self, existing: Schedule) -> RequestGenerator[bool]:
        """Returns whether to update this stored schedule."""
        yield from ()
        return not matches_config(existing, self.configs[existing.queue, existing.name])

    @abstractmethod
    def log_update(self, existing: Schedule) -> None:
        """Logs that the stored schedule `existing` was updated."""

    @abstractmethod
    def is_obsolete(self, undeclared: Schedule) -> bool:
        """Returns whether to delete a stored schedule that is not declared. May log a warning."""


def reconcile(declared: DeclaredSchedules) -> RequestGenerator[None]:
    """Create, update and delete schedules. Several processes may do so concurrently."""
    if _suspended:
        return
    existing_schedules = {(each.queue, each.name): each for each in (yield from list_schedules())}
    yield from declared.prepare(existing_schedules)
    for (queue, name), config in declared.configs.items():
        existing = existing_schedules.pop((queue, name), None)
        with suppress(NameConflict, VersionConflict):  # another process was faster
            if existing is None:
                yield CreateSchedule(queue=queue, schedule=config)
            elif (yield from declared.is_outdated(existing)):
                yield UpdateSchedule(
                    queue=queue, name=name, schedule=config, version=existing.version
                )
                declared.log_update(existing)
    for (queue, name), schedule in existing_schedules.items():
        if declared.is_obsolete(schedule):
            with suppress(NotFound):
                yield DeleteSchedule(queue=queue, name=name)


def matches_config(schedule: Schedule, config: ScheduleConfig) -> bool:
    """Returns whether a stored schedule has exactly these settings."""
    return all(
        getattr(schedule, field) == getattr(config, field) for field in config.__struct_fields__
    )
