"""Keeps the schedules of periodic tasks as the code declares them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from mqlite.errors import NameConflict, NotFound, VersionConflict
from mqlite.receiver.reports import log
from mqlite.receiver.schedules import PERIODIC
from mqlite.requests.base import Asking
from mqlite.requests.schedules import CreateSchedule, DeleteSchedule, UpdateSchedule, list_schedules
from mqlite.schedules import Schedule, ScheduleConfig

_MARK: Final = {PERIODIC: "1"}

Schedules = Mapping[tuple[str, str], ScheduleConfig]
"""By queue and task name."""


def establish(
    declared: Schedules, queues: Collection[str], is_known: Callable[[str], bool]
) -> Asking[None]:
    """Create or update the declared schedules, and delete those of known tasks that have moved or are
    no longer periodic. Several processes may do so concurrently."""
    present = {(each.queue, each.name): each for each in (yield from list_schedules())}
    for (queue, name), plain in declared.items():
        config = replace(plain, message=replace(plain.message, properties=_MARK))
        known = present.pop((queue, name), None)
        with suppress(NameConflict, VersionConflict):  # another process was faster
            if known is None:
                yield CreateSchedule(queue=queue, schedule=config)
            elif not _same(known, config):
                yield UpdateSchedule(queue=queue, name=name, schedule=config, version=known.version)
                log.info("the schedule of task %s was updated", name)
    moved = {name for _, name in declared}
    for (queue, name), schedule in present.items():
        if schedule.message.properties != _MARK or not (queue in queues or name in moved):
            continue
        if is_known(name):
            with suppress(NotFound):
                yield DeleteSchedule(queue=queue, name=name)
                log.warning(
                    "task %s is no longer periodic on %s; its schedule was deleted", name, queue
                )
        else:
            log.warning(
                "schedule %s of queue %s still runs, but this worker has no such task; if it was"
                " removed, delete the schedule (mqlite schedules delete)",
                name,
                queue,
            )


def _same(schedule: Schedule, config: ScheduleConfig) -> bool:
    return all(
        getattr(schedule, field) == getattr(config, field) for field in config.__struct_fields__
    )
