"""Makes the schedules in the database match the periodic tasks that the code declares.

A schedule is a stored cron rule that enqueues a job. Each periodic task has one, with the task's
name, in the task's queue.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

from msgspec.structs import replace

from mqlite.receiver.reconciler import DeclaredSchedules, Schedules, reconcile
from mqlite.receiver.reports import log
from mqlite.receiver.schedules import PERIODIC_TASK_PROPERTY
from mqlite.requests import task_facts
from mqlite.requests.base import RequestGenerator
from mqlite.types.schedules import Schedule

_PERIODIC_PROPERTIES: Final = {PERIODIC_TASK_PROPERTY: "1"}
"""The message properties that distinguish a task's schedule from one that was created by hand."""


def sync_schedules(
    declared: Schedules, queues: Collection[str], is_known_task: Callable[[str], bool]
) -> RequestGenerator[list[tuple[str, str]]]:
    """Yields the requests that create or update the declared schedules.

    A stored schedule is deleted if its task has moved to another queue or name. `declared` is keyed
    by (queue, task name), and `queues` are the app's queues. `is_known_task` returns whether the app
    has a task of that name, periodic or not.

    Returns the queue and name of each schedule whose task is not periodic; see `task_declarations`.
    """
    schedules = _PeriodicTaskSchedules(declared, queues, is_known_task)
    yield from reconcile(schedules)
    return schedules.not_periodic


class _PeriodicTaskSchedules(DeclaredSchedules):
    """The input of `reconcile`: which schedules should exist, and which stored ones to delete."""

    def __init__(
        self, declared: Schedules, queues: Collection[str], is_known_task: Callable[[str], bool]
    ) -> None:
        self.configs = {
            key: replace(config, message=replace(config.message, properties=_PERIODIC_PROPERTIES))
            for key, config in declared.items()
        }
        self._periodic_task_names = {name for _, name in declared}
        self._task_by_any_name = {
            each: name
            for _, name in declared
            for each in (name, *task_facts.DECLARED[name]().other_names)
        }
        self.not_periodic: list[tuple[str, str]] = []
        self._queues = queues
        self._is_known_task = is_known_task

    def log_update(self, schedule: Schedule) -> None:
        log.info("the schedule of task %s was updated", schedule.name)

    def find_predecessor(self, name: str, stored: Iterable[Schedule]) -> tuple[str, str]:
        for each in stored:
            if self._task_by_any_name.get(each.name) == name and self._is_of_app(each):
                return each.queue, each.name
        return "", ""

    def _is_of_app(self, schedule: Schedule) -> bool:
        belongs_to_app = (
            schedule.queue in self._queues or schedule.name in self._periodic_task_names
        )
        return belongs_to_app and schedule.message.properties == _PERIODIC_PROPERTIES

    def is_obsolete(self, undeclared: Schedule) -> bool:
        """Returns whether `reconcile` should delete a stored schedule that the app does not
        declare. If the schedule is one of the app's, this method also logs the decision."""
        queue, name = undeclared.queue, undeclared.name
        if not self._is_of_app(undeclared):
            return False
        if task := self._task_by_any_name.get(name):  # Two schedules would run it twice.
            log.warning("task %s has a new schedule, which replaces %s on %s", task, name, queue)
            return True
        if self._is_known_task(name):
            self.not_periodic.append((queue, name))
            return False
        # Keep the schedule of an unknown task, because a newer worker may have declared it.
        log.warning(
            "schedule %s of queue %s still runs, but this worker has no such task; if it was"
            " removed, delete the schedule (mqlite schedules delete)",
            name,
            queue,
        )
        return False
