"""One run of `Workers`. It begins before its dispatcher, so that its start can be retried and stopped."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from itertools import count
from typing import Final, Protocol

from mqlite import errors
from mqlite.receiver.backoff import backoff_ms
from mqlite.receiver.dispatcher.run_loop import Dispatcher
from mqlite.receiver.frontend.shutdown import catch_stop_signals
from mqlite.receiver.logins import is_login_refusal
from mqlite.receiver.reports import log
from mqlite.requests.base import PollPause, RequestGenerator

_STOP_POLL_S: Final = 0.05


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

    def __init__(self, *, handles_signals: bool = False, is_command: bool = False) -> None:
        self.handles_signals = handles_signals
        self.is_command = is_command
        """`mqlite worker` waits for missing queues, and exits to read new credentials."""
        self.dispatcher: Dispatcher | None = None
        self.is_stop_requested = False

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

    def start(self, requests: Callable[[], RequestGenerator[None]]) -> RequestGenerator[None]:
        """Repeats the requests until they succeed, fail permanently, or the run is stopped."""
        with ExitStack() as stack:
            for failures in count(1):
                if self.is_stop_requested:
                    return
                try:
                    return (yield from requests())
                except errors.MqliteError as error:
                    if not _is_outage(error) or (self.is_command and is_login_refusal(error)):
                        raise
                    if failures == 1 and self.handles_signals:
                        stack.enter_context(catch_stop_signals(self.stop))
                    self.report_retry(error)
                    retry_at = time.monotonic() + backoff_ms(failures, error) / 1000
                # Polling needs no lock, which a signal handler must not take.
                while not self.is_stop_requested and time.monotonic() < retry_at:
                    yield PollPause(_STOP_POLL_S)


def _is_outage(error: errors.MqliteError) -> bool:
    """A start has more kinds of permanent error than a receive, so this lists the transient ones."""
    transient = (
        errors.Unavailable,
        errors.OutcomeUnknown,
        errors.Canceled,
        errors.TransactionConflict,
    )
    return not isinstance(error, errors.Closed) and (
        isinstance(error, transient) or type(error) is errors.MqliteError
    )
