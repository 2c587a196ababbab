"""Sends a task's `report_cost`, so that a failure neither fails the task nor delays it for long.

The task has just paid for a call. An exception, or a wait beyond the task's timeout, would make it
run again and pay twice. A report that is lost only leaves the estimate in place.
"""

from __future__ import annotations

from collections.abc import Generator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from mqlite.errors import LockLost
from mqlite.receiver.reports import log
from mqlite.requests.controls import ReportCost
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.threads import new_daemon_thread
from mqlite.tasks.steps.lease_retries import AsyncRetryingRunner, RetryingRunner

if TYPE_CHECKING:
    from mqlite.receiver.deliveries import AnyDelivery

_MAX_WAIT_S: Final = 5


def send(message: AnyDelivery, request: ReportCost) -> None:
    """Raises LockLost. A thread sends the request, because a blocking call cannot be abandoned."""
    done: Future[None] = Future()

    def run() -> None:
        try:
            done.set_result(RetryingRunner(message).do(request))
        except BaseException as error:
            done.set_exception(error)

    with _logging_failures(message):
        mq: Any = message.mq  # Only a handle that is not remote has `core`.
        if mq.remote or mq.core.store.serves_other_threads:
            new_daemon_thread(partial(copy_context().run, run), "mqlite-cost-report").start()
        else:
            run()
        done.result(_MAX_WAIT_S)


async def send_async(message: AnyDelivery, request: ReportCost) -> None:
    """Raises LockLost."""
    with _logging_failures(message):
        async with asyncio.timeout(_MAX_WAIT_S):
            await AsyncRetryingRunner(message).do(request)


@contextmanager
def _logging_failures(message: AnyDelivery) -> Generator[None]:
    try:
        yield
    except LockLost:
        raise
    except Exception as error:
        log.warning(
            "task %s, job %r: report_cost has failed, so the job's previous cost may stay: %s",
            message.subject,
            message.job_id,
            f"no response within {_MAX_WAIT_S} s" if type(error) is TimeoutError else error,
        )
