"""Keeps the stored schedules of periodic tasks in step with their declarations."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from msgspec.structs import replace

from mqlite.receiver.reconciler import DeclaredSchedules, Schedules, reconcile
from mqlite.receiver.reports import log
from mqlite.receiver.schedules import PERIODIC_TASK_PROPERTY
from mqlite.requests.base import RequestGenerator
from mqlite.types.schedules import Schedule

_PERIODIC_PROPERTIES: Final = {PERIODIC_TASK_PROPERTY: "1"}
"""The message properties that distinguish a task's schedule from one that was created by hand."""


def sync_schedules(
    declared: Schedules, queues: Collection[str], is_task: Callable[[str], bool]
) -> RequestGenerator[None]:
    """Yields the requests that create or update the declared schedules.

    A stored schedule is deleted if its task has moved to another queue or is no longer periodic.
    `declared` is keyed by (queue, task name), `queues` are the app's queues, and `is_task` returns
    whether the app has a task of that name.
    """
    return reconcile(_PeriodicTasks(declared, queues, is_task))


class _PeriodicTasks(DeclaredSchedules):
    """Tells `reconcile` which schedules should exist, and which stored ones to delete."""

    def __init__(
        self, declared: Schedules, queues: Collection[str], is_task: Callable[[str], bool]
    ) -> None:
        self.configs = {
            key: replace(config, message=replace(config.message, properties=_PERIODIC_PROPERTIES))
            for key, config in declared.items()
        }
        self._names = {name for _, name in declared}
        self._queues = queues
        self._is_task = is_task

    def log_update(self, schedule: Schedule) -> None:
        log.info("the schedule of task %s was updated", schedule.name)

    def is_obsolete(self, undeclared: Schedule) -> bool:
        """Returns whether to delete a stored schedule that the app does not declare.

        The schedule of an unknown task is kept, because a newer worker may have declared it.
        """
        queue, name = undeclared.queue, undeclared.name
        belongs_to_app = queue in self._queues or name in self._names
        if undeclared.message.properties != _PERIODIC_PROPERTIES or not belongs_to_app:
            return False
        if self._is_task(name):
            log.warning(
                "task %s is no longer periodic on %s; its schedule was deleted", name, queue
            )
            return True
        log.warning(
            "schedule %s of queue %s still runs, but this worker has no such task; if it was"
            " removed, delete the schedule (mqlite schedules delete)",
            name,
            queue,
        )
        return False
