"""Decides whether and when a failed attempt of a task is retried.

The decision is an outcome: `Abandon` retries the job after a delay, and `Reject` fails it for good.
"""

from __future__ import annotations

import random
from typing import Final

from mqlite.api.messages import BaseMessage
from mqlite.durations import to_ms
from mqlite.errors import InvalidArgument, WorkerCrashed
from mqlite.receiver.outcomes import Abandon, Reject
from mqlite.receiver.reports import log
from mqlite.requests import checks
from mqlite.tasks.options import TaskDefaults
from mqlite.types.limits import MAX_ERROR_BYTES

MAX_ATTEMPTS: Final = 1_000_000
DEFAULT_RETRIES: Final = 9
DEFAULT_BACKOFF: Final = "2s"
"""The delay doubles each time, so nine retries span about 17 minutes, and at least 12 with
jitter."""
DEFAULT_MAX_BACKOFF_MS: Final = 3_600_000
NO_ATTEMPTS_LEFT: Final = "no attempts are left"
_JITTER: Final = 0.25
_random: Final = random.SystemRandom()
"""The source of jitter. The `random` module's own generator is unsuitable: tasks may seed it, and
forked processes would share its state."""


def attempt_number_of(message: BaseMessage) -> int:
    """Returns the number of this attempt, from 1. Snoozes and releases do not count."""
    return message.failure_count + 1


def error_type_and_text(error: BaseException) -> tuple[str, str]:
    """Returns an exception's class name, as a traceback shows it, and its text."""
    kind = type(error)
    module = "" if kind.__module__ in ("builtins", "__main__") else f"{kind.__module__}."
    try:
        text = str(error)[:MAX_ERROR_BYTES]
    except Exception:
        text = "<str() failed>"
    return module + kind.__qualname__, text.encode(errors="replace").decode()


class RetryPolicy:
    """The retry options of one task. `extra_attempts_after_crash` is the number of extra attempts that are
    allowed only after a worker was lost."""

    def __init__(self, options: TaskDefaults, extra_attempts_after_crash: int = 0) -> None:
        """Raises InvalidArgument."""
        retries = options.get("retries", DEFAULT_RETRIES)
        self.max_attempts = 1 + checks.validate_integer(retries, "retries", 0, MAX_ATTEMPTS - 1)
        """The limit on attempts, without the extra ones after crashes."""
        self.max_attempts_with_crashes = self.max_attempts + extra_attempts_after_crash
        """The limit on attempts, including the extra ones after crashes."""
        self._retry_on = retry_on = options.get("retry_on", BaseException)
        # Anything but a predicate function is converted to a tuple of exception classes.
        if not callable(retry_on) or isinstance(retry_on, type):
            is_collection = isinstance(retry_on, tuple | list | set | frozenset)
            self._retry_on = classes = tuple(retry_on) if is_collection else (retry_on,)  # type: ignore[arg-type, assignment]
            if not all(
                isinstance(each, type) and issubclass(each, BaseException) for each in classes
            ):
                raise InvalidArgument(
                    "retry_on must be an exception class, a tuple of them, or a function of the"
                    f" exception, got {retry_on!r}"
                )
        self._backoff = backoff = options.get("backoff", DEFAULT_BACKOFF)
        self._first_delay_ms = to_ms(DEFAULT_BACKOFF if callable(backoff) else backoff, "backoff")
        self._max_delay_ms = checks.to_positive_ms(
            options.get("max_backoff"), "max_backoff"
        ) or max(DEFAULT_MAX_BACKOFF_MS, self._first_delay_ms)

    def reject_if_no_attempts_left(self, message: BaseMessage) -> None:
        """Raises Reject if the job has no attempt left. Such a job is still delivered if the lease
        of its last attempt expired, because no worker was there to reject it, or if `retries` has
        been lowered since."""
        if attempt_number_of(message) > self.max_attempts_with_crashes:
            raise Reject(
                "MaxDeliveryCountExceeded",
                f"{NO_ATTEMPTS_LEFT}; the last attempt's worker was lost, or retries was lowered",
            )

    def outcome_of_failure(
        self, message: BaseMessage, error: BaseException, *, counts_as_crash: bool = False
    ) -> Abandon | Reject:
        """Returns the outcome of an attempt that raised, timed out or crashed. With `counts_as_crash`, the
        attempt counts as a crash whatever the error is."""
        attempt, crashed = (
            attempt_number_of(message),
            counts_as_crash or isinstance(error, WorkerCrashed),
        )
        error_type, text = error_type_and_text(error)
        if attempt < (self.max_attempts_with_crashes if crashed else self.max_attempts) and (
            crashed or self._is_retryable(error)
        ):
            return Abandon(
                self._delay_ms(attempt) / 1000, f"{error_type}: {text}" if text else error_type
            )
        return Reject(error_type, text)

    def outcome_of_requested_retry(self, message: BaseMessage, retry: Abandon) -> Abandon | Reject:
        """Returns the outcome of an attempt that requested a retry with `Abandon`."""
        attempt = attempt_number_of(message)
        if attempt >= self.max_attempts:
            return Reject("MaxDeliveryCountExceeded", retry.error)
        return Abandon(retry.delay or self._delay_ms(attempt) / 1000, retry.error)

    def _is_retryable(self, error: BaseException) -> bool:
        if isinstance(self._retry_on, tuple):
            return isinstance(error, self._retry_on)
        try:
            return bool(self._retry_on(error))
        except Exception:
            log.exception("retry_on failed; the task is retried")
            return True

    def _delay_ms(self, attempt: int) -> int:
        if callable(self._backoff):
            try:
                return to_ms(self._backoff(attempt), "backoff")
            except Exception:
                log.exception("backoff failed; the default is used")
        # Double the delay for each earlier attempt. The exponent is capped so that the intermediate
        # number stays small.
        doubled = min(self._first_delay_ms << min(attempt - 1, 60), self._max_delay_ms)
        shortest, longest = (
            doubled * (1 - _JITTER),
            min(doubled * (1 + _JITTER), self._max_delay_ms),
        )
        return round(_random.uniform(shortest, longest))
