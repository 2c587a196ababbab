"""Stops a worker with `--until-empty` when its queues have no more work, and no cleanup is overdue."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mqlite.errors import MqliteError, Unsupported
from mqlite.receiver.dispatcher.heartbeats import ReportedDispatcher
from mqlite.receiver.dispatcher.timers import TimerScheduler
from mqlite.receiver.reports import log
from mqlite.requests.activity import HasWork
from mqlite.requests.controls import ListLimits
from mqlite.types.integers import MAX_INT64

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_CHECK_INTERVAL_S: Final = 0.5
_CLEANUP_CHECK_INTERVAL_S: Final = 0.1
_MAX_PAUSE_MS: Final = 60_000
"""The worker waits for the jobs of a paused limit if the pause ends within this time."""
_MAX_NAMED_LIMITS: Final = 10


def stop_when_empty(mq: BaseMQ, dispatcher: ReportedDispatcher, scheduler: TimerScheduler) -> None:
    def has_work() -> bool:
        return mq.do(HasWork(queues=[*dispatcher.lanes], max_pause_ms=_MAX_PAUSE_MS))

    def check(now: int) -> None:
        timer.schedule_within_seconds(_CHECK_INTERVAL_S)
        if dispatcher.stopping or any(group.batches for group in dispatcher.groups):
            return
        try:
            # A cleanup may enqueue an `on_cancel` job, so the worker checks again afterwards.
            if not has_work() and finish_cleanups() and not has_work():
                _log_paused_limits(mq, [*dispatcher.lanes])
                log.info("stopping: nothing is running or due")
                dispatcher.stop()
        except Unsupported:  # the Go broker
            dispatcher.stop_with_error(Unsupported("--until-empty needs a newer broker"))
        except MqliteError as error:  # The receive requests report an outage.
            log.debug("cannot check whether the queues are empty: %s", error)

    def finish_cleanups() -> bool:
        try:
            if mq._finish_cleanups():
                return True
            timer.schedule_within_seconds(_CLEANUP_CHECK_INTERVAL_S)
        except MqliteError as error:
            dispatcher.stop_with_error(
                MqliteError(f"no job is left, but a cleanup has failed: {error}")
            )
        return False

    timer = scheduler.add(check)
    timer.wake()


def _log_paused_limits(mq: BaseMQ, queues: list[str]) -> None:
    """Warns of the jobs that the worker leaves behind because their limit is paused."""
    if not mq.do(HasWork(queues=queues, max_pause_ms=MAX_INT64)):
        return
    paused = []
    with suppress(MqliteError):  # The worker's access key may not be allowed to list limits.
        paused = [
            f"{limit.waiting} of {limit.key!r}"
            for limit in mq.do(ListLimits(only_overridden=True))
            if limit.waiting and limit.override and limit.override.paused
        ]
    counts = f" ({', '.join(paused[:_MAX_NAMED_LIMITS])})" if paused else ""
    log.warning("jobs remain because their limit is paused%s; see `mqlite limits list`", counts)
