"""The schedules of functions that are declared in code."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from mqlite.errors import NameConflict, VersionConflict
from mqlite.requests.asking import Asking
from mqlite.requests.queues import ListQueues, create_queue
from mqlite.requests.schedules import CreateSchedule, ListSchedules, UpdateSchedule
from mqlite.schedules import Schedule, ScheduleConfig

PREFIX: Final = "cron."
"""So begin the names of queues that belong to such functions."""

_log: Final = logging.getLogger("mqlite.receiver")


def establish(declared: Sequence[CreateSchedule]) -> Asking[None]:
    """See to it that there are these schedules, and their queues. Processes may do so at the same
    time. What is there already, and is the same, stays as it is.

    A schedule that nobody here declares is named in the log and goes on: another program on the
    same queue may be the one that declares it."""
    listed: list[Schedule] = yield ListSchedules()
    present = {(s.queue, s.name): s for s in listed if s.queue.startswith(PREFIX)}
    queues = {each.name for each in (yield ListQueues())} if declared else set()
    for create in declared:
        queue, config = create.queue, create.schedule
        if queue not in queues:
            yield create_queue(queue)
        known = present.pop((queue, config.name), None)
        try:
            if known is None:
                yield create
            elif not _same(known, config):
                yield UpdateSchedule(
                    queue=queue, name=config.name, schedule=config, version=known.version
                )
        except (NameConflict, VersionConflict):
            _log.debug("another process has just set schedule %s", config.name)
    for queue, name in present:
        _log.warning(
            "schedule %s of queue %s goes on, but no function here is declared for it; if its code"
            " was removed, delete it (mqlite schedules delete)",
            name,
            queue,
        )


def _same(schedule: Schedule, config: ScheduleConfig) -> bool:
    return all(
        getattr(schedule, field) == getattr(config, field)
        for field in ScheduleConfig.__struct_fields__
    )
