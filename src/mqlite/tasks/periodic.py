"""Keeps the stored schedules of periodic tasks in step with their declarations."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from msgspec.structs import replace

from mqlite.receiver.reconciler import DeclaredSchedules, Schedules, reconcile
from mqlite.receiver.reports import log
from mqlite.receiver.schedules import PERIODIC
from mqlite.requests.base import RequestSteps
from mqlite.types.schedules import Schedule

_MARK: Final = {PERIODIC: "1"}


def establish(
    declared: Schedules, queues: Collection[str], is_known: Callable[[str], bool]
) -> RequestSteps[None]:
    """Create or update the declared schedules, and delete those of known tasks that have moved or
    are no longer periodic."""
    return reconcile(_PeriodicTasks(declared, queues, is_known))


class _PeriodicTasks(DeclaredSchedules):
    def __init__(
        self, declared: Schedules, queues: Collection[str], is_known: Callable[[str], bool]
    ) -> None:
        self.wanted = {
            key: replace(plain, message=replace(plain.message, properties=_MARK))
            for key, plain in declared.items()
        }
        self._names = {name for _, name in declared}
        self._queues = queues
        self._is_known = is_known

    def updated(self, known: Schedule) -> None:
        log.info("the schedule of task %s was updated", known.name)

    def is_obsolete(self, undeclared: Schedule) -> bool:
        queue, name = undeclared.queue, undeclared.name
        ours = queue in self._queues or name in self._names
        if undeclared.message.properties != _MARK or not ours:
            return False
        if self._is_known(name):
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
