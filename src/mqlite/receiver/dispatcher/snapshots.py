"""Reports where a running job is, when an operator requests its stack or cancels it."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from mqlite.errors import MqliteError
from mqlite.receiver.attempt_reports import build_attempt_report
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.dispatcher.timers import TimerScheduler
from mqlite.receiver.reports import log
from mqlite.receiver.state import Batch, Claim
from mqlite.receiver.tracebacks import ExceptionDetails
from mqlite.requests.activity import SaveSnapshot

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ


class SnapshotSender:
    """Any thread may call these methods. The requests are sent on the scheduler's thread."""

    def __init__(self, mq: BaseMQ, inflight: InFlight, scheduler: TimerScheduler) -> None:
        self._mq = mq
        self._inflight = inflight
        self._scheduler = scheduler

    def take_requested(self, seqs: Collection[int]) -> None:
        for claim in self._inflight.held_claims():
            if claim.lease[0] in seqs:
                self.take(claim)

    def take(self, claim: Claim, *, is_canceled: bool = False) -> None:
        if batch := claim.batch:
            stack = batch.lane.group.executor.find_stack(batch, claim)
            # A child may be killed before it responds, so report a canceled job's start now.
            if stack or is_canceled:
                self.send(batch, claim, stack)

    def send(self, batch: Batch, claim: Claim, stack: ExceptionDetails | None) -> None:
        if batch.began_at is None:
            return
        seq, token = claim.lease
        message = claim.message

        def save() -> None:
            report = build_attempt_report(batch, message, claim.now(), stack)
            try:
                self._mq.do(SaveSnapshot(seq_number=seq, lock_token=token, attempt=report))
            except MqliteError as error:
                log.debug("cannot report where %s is: %s", claim, error)

        self._scheduler.call_soon(save)
