"""Builds the attempt report (worker, timings and error) that is sent with a message's settlement.

A `Batch` is the messages of one handler call. Its times are milliseconds of `Clock.elapsed`; adding
the worker's `epoch_ms` converts them to the store's time.
"""

from __future__ import annotations

import sys
from typing import Any, Final

import msgspec

from mqlite.api.messages import BaseMessage
from mqlite.receiver.state import Batch
from mqlite.receiver.tracebacks import ExceptionDetails, describe_failure
from mqlite.requests import settling
from mqlite.requests.base import Request
from mqlite.types.activity import AttemptReport

_SETTLEMENTS_WITH_REPORT: Final = (
    settling.Complete,
    settling.Abandon,
    settling.Reject,
    settling.Release,
    settling.Defer,
)


def waited_ms(batch: Batch, message: BaseMessage) -> int | None:
    """Returns how long the message waited between becoming due and the start of its handler, or
    None if either time is unknown."""
    if batch.began_at is None or not (due := message.visible_at_ms):
        return None
    waited = batch.began_at + batch.lane.worker_stamp.epoch_ms - due
    return waited if waited > 0 else 0


def build_attempt_report(
    batch: Batch, message: BaseMessage, ended: int, cause: ExceptionDetails | None
) -> AttemptReport:
    """Builds the report of an attempt that ended at `ended`, a time of `Clock.elapsed`."""
    began, max_attempts = batch.began_at, batch.max_attempts
    report = AttemptReport(
        worker=batch.lane.worker_stamp.id,
        waited_ms=waited_ms(batch, message),
        ran_ms=None if began is None else (ended - began if ended > began else 0),
        number=message.failure_count + 1 if max_attempts else 0,  # only tasks number attempts
        max_attempts=max_attempts,
    )
    if cause is not None:
        report.error_type, report.location, report.traceback = cause
    return report


def attach_attempt_report(
    request: Request[Any], batch: Batch | None, message: BaseMessage, now: int
) -> Request[Any]:
    """Adds an attempt report to a settlement that the handler requested itself.

    A failure is reported with the traceback of the exception that is currently being handled. Other
    outcomes are reported only for jobs. Any other request is returned unchanged.
    """
    if batch is None or not isinstance(request, _SETTLEMENTS_WITH_REPORT) or request.attempt:
        return request
    cause = None
    is_failure = not request.snooze and isinstance(request, settling.Abandon | settling.Reject)
    if not is_failure:
        if not message.job_id:
            return request
    elif (error := sys.exception()) is not None:
        cause = describe_failure(error, with_traceback=batch.lane.settings.tracebacks)
    return msgspec.structs.replace(
        request, attempt=build_attempt_report(batch, message, now, cause)
    )
