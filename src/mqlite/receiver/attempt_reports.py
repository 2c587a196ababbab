"""Builds the report that goes with the settlement of an attempt."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Final

import msgspec

from mqlite.api.messages import BaseMessage
from mqlite.receiver.tracebacks import Raised, raised
from mqlite.requests import settling
from mqlite.requests.base import Request
from mqlite.types.activity import AttemptReport

if TYPE_CHECKING:
    from mqlite.receiver.claims import Batch

_REPORTED: Final = (
    settling.Complete,
    settling.Abandon,
    settling.Reject,
    settling.Release,
    settling.Defer,
)


def waited_ms(batch: Batch, message: BaseMessage) -> int | None:
    """From when the message was due until its handler began; None if either is unknown."""
    if batch.began is None or not (due := message.visible_at_ms):
        return None
    waited = batch.began + batch.lane.worker.epoch_ms - due
    return waited if waited > 0 else 0


def report_of(
    batch: Batch, message: BaseMessage, ended: int, cause: Raised | None
) -> AttemptReport:
    """`ended` is a time of `Clock.elapsed`."""
    began, most = batch.began, batch.max_attempts
    report = AttemptReport(
        worker=batch.lane.worker.id,
        waited_ms=waited_ms(batch, message),
        ran_ms=None if began is None else ended - began if ended > began else 0,
        number=most and message.failure_count + 1,
        max_attempts=most,
    )
    if cause is not None:
        report.error_type, report.location, report.traceback = cause
    return report


def with_report(
    request: Request[Any], batch: Batch | None, message: BaseMessage, now: int
) -> Request[Any]:
    """A handler's own settlement, with a report if it has none. A failure gets the traceback of the
    exception that is being handled."""
    if batch is None or not isinstance(request, _REPORTED) or request.attempt:
        return request
    cause = None
    if request.snooze or not isinstance(request, settling.Abandon | settling.Reject):
        if not message.job_id:
            return request
    elif (error := sys.exception()) is not None:
        cause = raised(error, with_traceback=batch.lane.settings.tracebacks)
    return msgspec.structs.replace(request, attempt=report_of(batch, message, now, cause))
