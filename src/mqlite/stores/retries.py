"""The retry loop of the PostgreSQL and libSQL stores, and two errors that request a retry."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from time import monotonic
from typing import TypeVar

from mqlite.errors import MqliteError, OutcomeUnknown, Unavailable

T = TypeVar("T")


class NeedsExclusiveLock(Exception):
    """The operation changes queues or topics that concurrent operations rely on, so it must run
    while no other transaction writes.

    It must restart, and take the exclusive lock before it reads anything. If two such operations
    upgraded their shared locks instead, they would deadlock.
    """


class CommitUnacknowledged(OutcomeUnknown):
    """The response to a commit was lost, and the operation is safe to retry."""


def call_with_retries(
    work: Callable[[], T],
    deadline: float,
    on_retry: Callable[[], None],
    get_retry_delay_s: Callable[[Exception], float | None],
) -> T:
    """Calls `work`, and retries it until the deadline (monotonic seconds).

    `get_retry_delay_s` returns how long to wait after an error, or None if the error is permanent.
    `on_retry` is called before each retry.

    When this function gives up, it normally raises the last attempt's error. But suppose that one
    attempt's commit was not acknowledged, and the next found the server down. Unavailable would
    wrongly imply that nothing was written, so the function raises CommitUnacknowledged instead. A
    refusal by the operation itself, such as NotFound, is always raised unchanged.
    """
    unacknowledged: CommitUnacknowledged | None = None
    while True:
        try:
            return work()
        except Exception as error:
            if isinstance(error, CommitUnacknowledged):
                unacknowledged = error
            delay_s = get_retry_delay_s(error)
            if delay_s is None or monotonic() + delay_s >= deadline:
                is_definite_refusal = isinstance(error, MqliteError) and not isinstance(
                    error, Unavailable
                )
                if unacknowledged is None or is_definite_refusal:
                    raise
                raise unacknowledged from error
        on_retry()
        time.sleep(random.uniform(delay_s / 2, delay_s * 1.5))
