"""Runs one attempt of a task, and postpones jobs whose task this worker does not know.

A route is a handler together with its timeout and retry rules. An attempt ends in an outcome:
`Abandon` retries the job, `Reject` fails it for good, and `Release` returns it without counting the
attempt. A task that reaches a wait raises `Parked`; its handler then returns a `ParkOutcome`, which
tells the worker to suspend the job.
"""

from __future__ import annotations

from collections.abc import Callable
from inspect import isawaitable
from types import CoroutineType
from typing import Any, Final

from mqlite.api.messages import BaseMessage
from mqlite.durations import to_ms
from mqlite.errors import MqliteError, Unavailable
from mqlite.receiver.outcomes import (
    Abandon,
    Handler,
    Outcome,
    Parked,
    Reject,
    Release,
    release_with_reason,
)
from mqlite.receiver.reports import log
from mqlite.receiver.routes import Route
from mqlite.requests.activity import ListAttempts
from mqlite.runtime.lazy_imports import asyncio
from mqlite.tasks.context import DecodeResult, TaskContext, TaskScope
from mqlite.tasks.resumable import is_only_parked
from mqlite.tasks.retries import MAX_ATTEMPTS
from mqlite.tasks.rules import TaskRules
from mqlite.types.activity import UNKNOWN_TASK_REASON_PREFIX
from mqlite.types.queues import QueueSettings
from mqlite.types.times import Duration

QUEUE_SETTINGS: Final[QueueSettings] = {
    "max_delivery_count": MAX_ATTEMPTS,
    "max_counts": "failures",
    "claim_order": "due_time",
}
"""The settings of task queues. Each task enforces its own limit on attempts, so the queue's limit
is set so high that the task's limit always applies first."""
DEFAULT_UNKNOWN_WAIT: Final = "1h"
"""How long a job whose task is unknown waits for a worker that knows the task."""

_SHORTEST_PAUSE_MS: Final = 1000
_LONGEST_PAUSE_MS: Final = 30_000
_MAX_LOGGED_PROBLEMS: Final = 1000


def build_task_route(
    rules: TaskRules,
    call: Handler,
    *,
    is_async: bool = False,
    decode_result: DecodeResult = lambda job: job.result,
    failure_to_outcome: Callable[[BaseMessage, BaseException], Outcome] | None = None,
) -> Route:
    """Returns the route that runs `call` for each message, inside a task context and with the
    task's retry rules.

    `decode_result` decodes the results of other jobs that the task reads. `failure_to_outcome` replaces the retry
    policy's function that turns an exception into an outcome.
    """
    retry = rules.retry_policy

    def apply_retry_rules(message: BaseMessage, result: Any) -> Any:
        """Applies the task's attempt limit and backoff to a returned `Abandon`."""
        return (
            retry.outcome_of_requested_retry(message, result)
            if isinstance(result, Abandon)
            else result
        )

    def raise_special_outcome(task: TaskContext, error: BaseException) -> None:
        """Raises a replacement for an exception that must not reach the retry policy as it is.
        Returns for an ordinary exception."""
        if isinstance(error, Abandon):
            # The task asked for a retry, so apply its attempt limit and backoff.
            assert task.message is not None
            raise retry.outcome_of_requested_retry(task.message, error) from error.__cause__
        if rejection := task._rejection_for_unstorable_result(
            error
        ):  # a step's result cannot be stored
            raise rejection from error
        if isinstance(error, BaseExceptionGroup):
            parked, others = error.split(Parked)
            # `Parked` is not an `Exception`, so a group that contains it would end the worker.
            # Raise only the group's real errors instead.
            if parked and others:
                raise others

    def scope(message: Any) -> TaskScope:
        return TaskScope(message, retry.max_attempts, decode_result)

    def handler(message: Any) -> Any:
        retry.reject_if_no_attempts_left(message)  # raises Reject if no attempt is left
        with scope(message) as task:
            try:
                result = call(message)
                if isinstance(result, CoroutineType):
                    # A lambda or wrapper returned a coroutine, although it was not recognized as
                    # async.
                    result = asyncio.run(result)
            except BaseException as error:
                # `Parked` alone is no failure: it is swallowed, and `_park_request` is returned below.
                if not (task._park_request and is_only_parked(error)):
                    # Record which stored timeout, signal or child job caused the failure.
                    task._mark_records_that_caused(error)
                    raise_special_outcome(task, error)
                    raise
            if not task._park_request and isinstance(result, Reject):
                task._mark_records_that_caused(result)
            # A task that has reached a wait is parked even if it caught `Parked` and returned.
            return task._park_request or apply_retry_rules(message, result)

    async def async_handler(message: Any) -> Any:
        """The same as `handler`, for an async task."""
        retry.reject_if_no_attempts_left(message)
        with scope(message) as task:
            try:
                result = call(message)
                # A wrapper may return without calling the coroutine function, as a cache does.
                result = await result if isawaitable(result) else result
            except BaseException as error:
                if not (task._park_request and is_only_parked(error)):
                    await task._mark_records_that_caused_async(error)
                    raise_special_outcome(task, error)
                    raise
            if not task._park_request and isinstance(result, Reject):
                await task._mark_records_that_caused_async(result)
            return task._park_request or apply_retry_rules(message, result)

    def on_failure(message: BaseMessage, error: BaseException) -> Outcome:
        with scope(message):  # lets the `retry_on` and `backoff` functions use `current_task`
            return (failure_to_outcome or retry.outcome_of_failure)(message, error)

    return Route(
        async_handler if is_async else handler,
        timeout_ms=rules.timeout_ms,
        may_restart_after_crash=retry.max_attempts_with_crashes > 1,
        decide_failure_outcome=on_failure,
        reported_max_attempts=retry.max_attempts,
        around_job_context=scope,
    )


class UnknownTasks:
    """Handles jobs whose task this worker lacks, as happens during a deployment when new code
    enqueues for old workers."""

    def __init__(self, wait: Duration, option: str) -> None:
        """`wait` is how long such a job may wait for a newer worker. `option` is the name of that
        setting, for the error if the value is invalid."""
        self._wait_ms = to_ms(wait, option)
        self._logged_problems: set[str] = set()

    def postpone_or_reject(self, message: Any, problem: str) -> Release | Reject:
        """Releases the message without counting an attempt, with a growing delay. Rejects the
        message once it has waited too long. `problem` says why this worker cannot run it."""
        now = message.mq.clock.now()
        waited_ms = max(now - _waiting_since(message, now), 0)
        if waited_ms >= self._wait_ms:
            return Reject(UNKNOWN_TASK_REASON_PREFIX, problem)
        if (
            problem not in self._logged_problems
            and len(self._logged_problems) < _MAX_LOGGED_PROBLEMS
        ):
            self._logged_problems.add(problem)
            log.warning(
                "%s; its jobs wait up to %g s for a newer worker", problem, self._wait_ms / 1000
            )
        # Pause for a tenth of the time waited so far, within the bounds, but not beyond the end of
        # the wait.
        pause_ms = min(
            max(waited_ms // 10, _SHORTEST_PAUSE_MS), _LONGEST_PAUSE_MS, self._wait_ms - waited_ms
        )
        return release_with_reason(
            f"{UNKNOWN_TASK_REASON_PREFIX}: {problem}; waiting for a newer worker", pause_ms / 1000
        )

    def route(self, problem: str) -> Route:
        """Returns a route whose handler only postpones or rejects the message."""
        return Route(
            lambda message: self.postpone_or_reject(message, problem),
            around_job_context=TaskScope,
            omit_attempt_logs=True,
        )


def _waiting_since(message: Any, now: int) -> int:
    """Returns when the job began to wait for a worker that knows its task, in epoch milliseconds.

    If the job's latest ended attempt was released for an unknown task, the result is the recorded
    end of that attempt; otherwise it is `now`. For plain messages and older brokers, that record is
    not available, so the wait is counted from the enqueue.
    """
    if not message.job_id:
        return int(message.enqueued_at_ms)
    # `uncounted` includes releases, which do not count as attempts.
    request = ListAttempts(queue=message.queue, seq_number=message.seq_number, uncounted=True)
    try:
        with message.mq.blocking() as mq:
            ended_attempts = [each for each in mq.do(request) if each.outcome != "running"]
    except Unavailable:
        return now
    except MqliteError:
        return int(message.enqueued_at_ms)
    # Of several such releases in a row, the store records only the first, so the latest record
    # marks the start of the wait.
    was_postponed = (
        ended_attempts
        and ended_attempts[-1].outcome == "released"
        and ended_attempts[-1].error.startswith(UNKNOWN_TASK_REASON_PREFIX)
    )
    return int(ended_attempts[-1].finished_at_ms) if was_postponed else now
