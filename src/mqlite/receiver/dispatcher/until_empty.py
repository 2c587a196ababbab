"""Stops a worker with `--until-empty` when its queues have no more work, and no cleanup is overdue."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from mqlite.errors import MqliteError, Unsupported
from mqlite.receiver.dispatcher.heartbeats import ReportedDispatcher
from mqlite.receiver.dispatcher.timers import TimerScheduler
from mqlite.receiver.reports import log
from mqlite.requests.activity import HasWork

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_CHECK_INTERVAL_S: Final = 0.5
_CLEANUP_CHECK_INTERVAL_S: Final = 0.1


def stop_when_empty(mq: BaseMQ, dispatcher: ReportedDispatcher, scheduler: TimerScheduler) -> None:
    def check(now: int) -> None:
        timer.schedule_within_seconds(_CHECK_INTERVAL_S)
        if dispatcher.stopping or any(group.batches for group in dispatcher.groups):
            return
        try:
            if not mq.do(HasWork(queues=[*dispatcher.lanes])):
                stop_after_cleanups()
        except Unsupported:
            dispatcher.stop_with_error(Unsupported("--until-empty needs a newer broker"))
        except MqliteError as error:  # The receive requests report an outage.
            log.debug("cannot check whether the queues are empty: %s", error)

    def stop_after_cleanups() -> None:
        try:
            if mq._finish_cleanups():
                log.info("stopping: nothing is running or due")
                dispatcher.stop()
            else:
                timer.schedule_within_seconds(_CLEANUP_CHECK_INTERVAL_S)
        except MqliteError as error:
            dispatcher.stop_with_error(
                MqliteError(f"no job is left, but a cleanup has failed: {error}")
            )

    timer = scheduler.add(check)
    timer.wake()
