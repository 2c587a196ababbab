"""The retry loop of the PostgreSQL and libSQL stores, and two errors that request a retry."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable
from time import monotonic
from typing import Final, NamedTuple, TypeVar

from mqlite.errors import MqliteError, OutcomeUnknown, Unavailable

T = TypeVar("T")

_SLOW_LOSS_S: Final = 2.0


class NeedsExclusiveLock(Exception):
    """The operation changes queues or topics that concurrent operations rely on, so it must run
    while no other transaction writes.

    It must restart, and take the exclusive lock before it reads anything. If two such operations
    upgraded their shared locks instead, they would deadlock.
    """


class CommitUnacknowledged(OutcomeUnknown):
    """The response to a commit was lost, and the operation is safe to retry."""

    retry_period_s = math.inf
    """How long after the attempt's start a retry is still safe."""


def unknown_outcome_error(message: str, retry_period_s: float) -> OutcomeUnknown:
    """Returns the error for a commit whose response was lost. `retry_period_s` is 0 for an operation
    that must not run twice."""
    if not retry_period_s:
        return OutcomeUnknown(message)
    error = CommitUnacknowledged(message)
    error.retry_period_s = retry_period_s
    return error


class LateRetry(NamedTuple):
    """Noticing a silent connection takes longer than a call's timeout. So the first attempt that
    loses its connection slowly gives the call a new deadline."""

    is_connection_lost: Callable[[Exception], bool]
    timeout_s: float


def call_with_retries(
    work: Callable[[float], T],
    deadline: float,
    on_retry: Callable[[], None],
    get_retry_delay_s: Callable[[Exception], float | None],
    late_retry: LateRetry | None = None,
) -> T:
    """Calls `work` with the current deadline (monotonic seconds), and retries it until then.

    `get_retry_delay_s` returns how long to wait after an error, or None if the error is permanent.
    `on_retry` is called before each retry.

    When this function gives up, it normally raises the last attempt's error. But suppose that one
    attempt's commit was not acknowledged, and the next found the server down. Unavailable would
    wrongly imply that nothing was written, so the function raises CommitUnacknowledged instead. A
    refusal by the operation itself, such as NotFound, is always raised unchanged.
    """
    unacknowledged: CommitUnacknowledged | None = None
    safe_until = math.inf
    while True:
        began = monotonic()
        try:
            return work(deadline)
        except Exception as error:
            now = monotonic()
            if isinstance(error, CommitUnacknowledged):
                unacknowledged = error
                safe_until = min(safe_until, began + error.retry_period_s)
            if late_retry and now - began >= _SLOW_LOSS_S and late_retry.is_connection_lost(error):
                deadline, late_retry = max(deadline, now + late_retry.timeout_s), None
            deadline = min(deadline, safe_until)
            delay_s = get_retry_delay_s(error)
            if delay_s is None or now + delay_s >= deadline:
                is_definite_refusal = isinstance(error, MqliteError) and not isinstance(
                    error, Unavailable
                )
                if unacknowledged is None or is_definite_refusal:
                    raise
                raise unacknowledged from error
        on_retry()
        time.sleep(random.uniform(delay_s / 2, delay_s * 1.5))
