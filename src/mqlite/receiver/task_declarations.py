"""Removes the schedules and failure handlers of tasks that no longer declare them.

A worker that lacks such a declaration may be of the newer release, or of an older one that has
restarted during a deploy. So it leaves what a live worker declares, and checks again with each
heartbeat. The release that stays therefore decides.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from mqlite.errors import NotFound
from mqlite.receiver.reports import log
from mqlite.requests import activity, values
from mqlite.requests.base import ForHint, RequestGenerator
from mqlite.requests.schedules import DeleteSchedule
from mqlite.types.activity import WorkerInfo
from mqlite.types.controls import FailureHandler


class TaskDeclarations(msgspec.Struct):
    """What a worker's tasks declare, and what it has found stored that they do not declare."""

    periodic_tasks: list[str] = []
    tasks_with_handlers: list[str] = []
    undeclared_schedules: list[tuple[str, str]] = []
    """The queue and name of each."""
    undeclared_handlers: list[str] = []

    def remove_undeclared(self) -> RequestGenerator[None]:
        if not (self.undeclared_schedules or self.undeclared_handlers):
            return
        workers = [each for each in (yield from list_live_workers()) if each.state == "running"]
        periodic = {name for each in workers for name in each.periodic_tasks}
        for queue, name in [each for each in self.undeclared_schedules if each[1] not in periodic]:
            with suppress(NotFound):
                yield DeleteSchedule(queue=queue, name=name)
                log.warning(
                    "task %s is no longer periodic on %s; its schedule was deleted", name, queue
                )
            self.undeclared_schedules.remove((queue, name))
        handled = {name for each in workers for name in each.tasks_with_handlers}
        for name in [each for each in self.undeclared_handlers if each not in handled]:
            yield values.delete_values([FailureHandler.key_of(name)])
            self.undeclared_handlers.remove(name)


def list_live_workers() -> RequestGenerator[list[WorkerInfo]]:
    """Leaves out the killed workers of this machine, which are listed for another half minute."""
    from mqlite.receiver.process_marks import has_process_ended

    return [
        each
        for each in (yield ForHint(activity.list_workers()))
        if not (each.process_mark and has_process_ended(each.pid, each.process_mark))
    ]
