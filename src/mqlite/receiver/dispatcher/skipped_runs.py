"""Logs the runs of cron functions that were skipped, mostly because the run before had not finished."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mqlite.errors import MqliteError
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.claims import Claim
from mqlite.receiver.dispatcher.lease_renewal import Held, Rounds
from mqlite.receiver.reports import log
from mqlite.receiver.schedules import PREFIX

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_EVERY_MS: Final = 1000
_LATEST: Final = 20


class SkippedRuns(Rounds):
    """Any process may have skipped the run, so the worker that has the function reads its history: while
    the function runs, and once after that."""

    def __init__(self, mq: BaseMQ, held: Held) -> None:
        super().__init__("skipped runs", mq.clock)
        self._mq = mq
        self._held = held
        self._since: dict[str, int] = {}
        """By queue: runs that were skipped before this time are not logged."""
        self._logged: dict[str, set[str]] = {}

    def look_after(self, claim: Claim) -> None:
        if claim.queue.startswith(PREFIX):
            self._since.setdefault(claim.queue, claim.message.enqueued_at_ms)
            if self._thread.ident is None:
                self.start()
            self.due(0)

    def _round(self, now: int) -> int:
        for queue, since in self._since.copy().items():
            if not any(claim.queue == queue for claim in self._held()):
                del self._since[queue]
            with suppress(MqliteError):  # claims report what is wrong
                self._log(queue, since)
        return now + _EVERY_MS if self._since else NEVER

    def _log(self, queue: str, since: int) -> None:
        name = queue.removeprefix(PREFIX)
        runs = self._mq.schedule_runs(name, queue=queue, limit=_LATEST)
        skipped = [run for run in runs if run.status == "skipped" and run.finished_at_ms >= since]
        for run in reversed(skipped):
            if run.id not in self._logged.get(queue, ()):
                log.warning("skipped a run of schedule %r: %s", name, run.error)
        self._logged[queue] = {run.id for run in skipped}
