"""Makes the stored schedules match those that the code declares: cron functions and periodic
tasks."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress

from mqlite.errors import NameConflict, NotFound, VersionConflict
from mqlite.requests.base import RequestSteps
from mqlite.requests.schedules import CreateSchedule, DeleteSchedule, UpdateSchedule, list_schedules
from mqlite.types.schedules import Schedule, ScheduleConfig

Schedules = Mapping[tuple[str, str], ScheduleConfig]
"""Schedule settings, by queue and schedule name."""

_suspended = False


def suspend(suspended: bool) -> None:
    """Turns reconciliation off or on for the whole process.

    A child that joins a running worker suspends it, because its code may be older than the stored
    schedules. The flag is global because the application may call `prepare` while it is being
    imported.
    """
    global _suspended
    _suspended = suspended


class DeclaredSchedules(ABC):
    """The declared (`wanted`) schedules of one kind, and the rules for updating and deleting
    them."""

    wanted: Schedules

    def prepare(self, present: Mapping[tuple[str, str], Schedule]) -> RequestSteps[None]:
        """Runs before any schedule changes, and may raise."""
        yield from ()

    def is_outdated(self, known: Schedule) -> RequestSteps[bool]:
        yield from ()
        return not same(known, self.wanted[known.queue, known.name])

    @abstractmethod
    def updated(self, known: Schedule) -> None:
        """Logs that the stored schedule `known` was updated."""

    @abstractmethod
    def is_obsolete(self, undeclared: Schedule) -> bool:
        """Returns whether to delete a stored schedule that is not declared. May log a warning for
        the operator."""


def reconcile(declared: DeclaredSchedules) -> RequestSteps[None]:
    """Create, update and delete schedules. Several processes may do so concurrently."""
    if _suspended:
        return
    present = {(each.queue, each.name): each for each in (yield from list_schedules())}
    yield from declared.prepare(present)
    for (queue, name), config in declared.wanted.items():
        known = present.pop((queue, name), None)
        with suppress(NameConflict, VersionConflict):  # another process was faster
            if known is None:
                yield CreateSchedule(queue=queue, schedule=config)
            elif (yield from declared.is_outdated(known)):
                yield UpdateSchedule(queue=queue, name=name, schedule=config, version=known.version)
                declared.updated(known)
    for (queue, name), schedule in present.items():
        if declared.is_obsolete(schedule):
            with suppress(NotFound):
                yield DeleteSchedule(queue=queue, name=name)


def same(schedule: Schedule, config: ScheduleConfig) -> bool:
    return all(
        getattr(schedule, field) == getattr(config, field) for field in config.__struct_fields__
    )
