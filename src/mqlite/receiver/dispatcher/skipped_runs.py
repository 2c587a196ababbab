"""Logs the runs of cron functions and periodic tasks that were skipped."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mqlite.errors import MqliteError
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.dispatcher.lease_renewal import Held
from mqlite.receiver.dispatcher.timers import Scheduler
from mqlite.receiver.reports import log
from mqlite.receiver.schedules import PERIODIC, PREFIX
from mqlite.receiver.state import Claim

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_POLL_MS: Final = 1000
_RUNS_READ: Final = 20

_Key = tuple[str, str]
"""The queue and name of a schedule."""


def _schedule_of(claim: Claim) -> _Key | None:
    if claim.queue.startswith(PREFIX):
        return claim.queue, claim.queue.removeprefix(PREFIX)
    message = claim.message
    return (claim.queue, message.subject) if PERIODIC in message.properties else None


class SkippedRuns:
    """Finds skipped runs in the history of schedules.

    Any process may have skipped a run, but the warning belongs in the log of the worker that runs
    the function. So that worker polls the history while the function runs, and once more
    afterwards.
    """

    def __init__(self, mq: BaseMQ, held: Held, scheduler: Scheduler) -> None:
        self._timer = scheduler.add(self._check)
        self._mq = mq
        self._held = held
        self._since: dict[_Key, int] = {}
        """Runs that were skipped before this time are not logged."""
        self._logged: dict[_Key, set[str]] = {}

    def claimed(self, claims: Iterable[Claim]) -> None:
        for claim in claims:
            if key := _schedule_of(claim):
                self._since.setdefault(key, claim.message.enqueued_at_ms)
                self._timer.wake()

    def _check(self, now: int) -> int:
        watched = self._since.copy()
        running = {*map(_schedule_of, self._held())}
        for key, since in watched.items():
            if key not in running:
                del self._since[key]
            with suppress(MqliteError):  # failed claims already report an outage
                self._log(key, since)
        return now + _POLL_MS if self._since else NEVER

    def _log(self, key: _Key, since: int) -> None:
        queue, name = key
        runs = self._mq.schedule_runs(name, queue=queue, limit=_RUNS_READ)
        skipped = [run for run in runs if run.status == "skipped" and run.finished_at_ms >= since]
        for run in reversed(skipped):
            if run.id not in self._logged.get(key, ()):
                log.warning("skipped a run of schedule %r: %s", name, run.error)
        self._logged[key] = {run.id for run in skipped}
