"""One run of `Workers`. It begins before its dispatcher, so that its start can be retried and stopped."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from itertools import count
from math import inf
from typing import Any, Final, Protocol

from mqlite import errors
from mqlite.api.operations import AsyncBaseMQ
from mqlite.receiver.backoff import backoff_ms
from mqlite.receiver.dispatcher.run_loop import Dispatcher
from mqlite.receiver.frontend.shutdown import catch_stop_signals
from mqlite.receiver.logins import LoginRefusalTracker, is_login_refusal
from mqlite.receiver.reports import log
from mqlite.requests.base import PollPause, RequestGenerator, run_requests, run_requests_async
from mqlite.runtime.threads import new_daemon_thread

_STOP_POLL_S: Final = 0.05
_SILENCE_S: Final = 10
"""A broker that takes this long to respond counts as an outage."""


class DispatcherControl(Protocol):
    """What `Workers` needs from the `Dispatcher` that receives its messages. In a child process of
    `mqlite worker`, the dispatcher is in the parent process, and a proxy takes its place."""

    @property
    def running(self) -> Mapping[str, int]:
        """How many handlers are running, by queue."""

    def stop(self) -> None: ...

    def abandon(self) -> None: ...


class WorkerRun:
    """Passes a stop on to the dispatcher, also one that was requested before the dispatcher existed."""

    is_background = False

    def __init__(self, *, handles_signals: bool = False, is_command: bool = False) -> None:
        self.handles_signals = handles_signals
        self.is_command = is_command
        """`mqlite worker` waits for missing queues, and exits to read new credentials."""
        self.login_refusals = LoginRefusalTracker(exits=is_command)
        self.retries_unknown_errors = False
        """Whether an error without a class, such as a proxy's page, is an outage and not a wrong address."""
        self.dispatcher: Dispatcher | None = None
        self.is_stop_requested = False
        self.task: object = None
        with suppress(RuntimeError):  # There is no event loop.
            self.task = asyncio.current_task()

    @property
    def running(self) -> Mapping[str, int]:
        return self.dispatcher.running if self.dispatcher else {}

    def stop(self) -> None:
        self.is_stop_requested = True
        if self.dispatcher:
            self.dispatcher.stop()

    def abandon(self) -> None:
        self.is_stop_requested = True
        if self.dispatcher:
            self.dispatcher.abandon()

    def attach(self, dispatcher: Dispatcher) -> None:
        self.dispatcher = dispatcher
        if self.is_stop_requested:
            dispatcher.stop()

    def report_retry(self, error: errors.MqliteError) -> None:
        log.warning("cannot start the handlers yet: %s; retrying", error)

    def start(
        self, mq: Any, requests: Callable[[], RequestGenerator[None]]
    ) -> RequestGenerator[None]:
        """Repeats the requests until they succeed, fail permanently, or the run is stopped."""
        with ExitStack() as stack:
            # Only a signal's default action can interrupt a request to a database.
            if self.handles_signals and mq.remote:
                stack.enter_context(catch_stop_signals(self.stop))
            for failures in count(1):
                if self.is_stop_requested:
                    return
                try:
                    return (
                        yield from (
                            self._send_until_stopped(mq, requests())
                            if self._polls(mq)
                            else requests()
                        )
                    )
                except errors.MqliteError as error:
                    is_unknown = self.retries_unknown_errors and type(error) is errors.MqliteError
                    if not (is_unknown or _is_outage(error)) or (
                        self.is_command and is_login_refusal(error)
                    ):
                        raise
                    if failures == 1 and self.handles_signals and not mq.remote:
                        stack.enter_context(catch_stop_signals(self.stop))
                    self.report_retry(error)
                    retry_at = time.monotonic() + backoff_ms(failures, error) / 1000
                # Polling needs no lock, which a signal handler must not take.
                while not self.is_stop_requested and time.monotonic() < retry_at:
                    yield PollPause(_STOP_POLL_S)

    def _polls(self, mq: Any) -> bool:
        """Whether the start must not wait for a request that hangs."""
        if self.is_background:
            return isinstance(mq, AsyncBaseMQ) or bool(mq._needs_round_trips)
        return bool(mq.remote)

    def _send_until_stopped(
        self, mq: Any, requests: RequestGenerator[None]
    ) -> RequestGenerator[None]:
        """Polls for a stop during each request, because a silent broker holds one for a minute."""
        with suppress(StopIteration):
            step = next(requests)
            while True:
                response, report_at = _send_in_background(mq, step), time.monotonic() + _SILENCE_S
                try:
                    while not response.done():
                        if self.is_stop_requested:
                            return
                        # A database has its own timeouts, and may only be slow, as in a migration.
                        # A block that began meanwhile would publish before its subscriptions exist.
                        if mq._is_open and mq.remote and time.monotonic() > report_at:
                            report_at = inf
                            self.report_retry(errors.MqliteError("the broker does not respond"))
                        yield PollPause(_STOP_POLL_S, until=response)
                finally:
                    response.cancel()
                error = response.exception()
                step = requests.throw(error) if error else requests.send(response.result())


def _send_in_background(mq: Any, step: Any) -> asyncio.Future[Any] | Future[Any]:
    def one_step() -> RequestGenerator[Any]:
        return (yield step)

    def send() -> None:
        try:
            response.set_result(run_requests(mq, one_step()))
        except BaseException as error:
            response.set_exception(error)

    if isinstance(mq, AsyncBaseMQ):
        return asyncio.ensure_future(run_requests_async(mq, one_step()))
    response: Future[Any] = Future()
    response.set_running_or_notify_cancel()
    new_daemon_thread(send, "mqlite start").start()
    return response


def stop_scheduled_run(get_latest_run: Callable[[], object]) -> None:
    """Stops a run whose asyncio task exists, but has not had its first turn."""

    def stop_if_begun() -> None:
        if isinstance(run := get_latest_run(), WorkerRun) and run.task in scheduled:
            run.stop()

    with suppress(RuntimeError):  # There is no event loop.
        scheduled = asyncio.all_tasks() - {asyncio.current_task()}
        asyncio.get_running_loop().call_soon(stop_if_begun)


def _is_outage(error: errors.MqliteError) -> bool:
    """A start has more kinds of permanent error than a receive, so this lists the transient ones."""
    transient = (
        errors.Unavailable,
        errors.OutcomeUnknown,
        errors.Canceled,
        errors.TransactionConflict,
    )
    return not isinstance(error, errors.Closed) and isinstance(error, transient)
