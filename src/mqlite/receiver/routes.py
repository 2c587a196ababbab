"""Routes select the handler and its rules for each message, in a queue that carries several kinds
of work, such as tasks."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from mqlite.api.messages import BaseMessage
from mqlite.receiver.outcomes import Handler, Outcome


class Route(NamedTuple):
    """The handler of one message, a plain or a coroutine function, and its rules."""

    handler: Handler
    timeout_ms: int = 0
    """0 means the timeout that is set for the queue."""
    may_restart_after_crash: bool = True
    """Whether the message may be started again after its process died."""
    decide_failure_outcome: Callable[[BaseMessage, BaseException], Outcome] | None = None
    """Decides the outcome of a failed attempt: an exception, a timeout or a crash."""
    reported_max_attempts: int = 0
    """The number of attempts that reports show; it is not enforced here. 0 means the queue's
    limit."""
    around_job_context: Callable[[Any], AbstractContextManager[object]] | None = None
    """Takes the message, and returns a context manager that encloses the `around_job` hooks. It is
    used only if there are such hooks."""
    omit_attempt_logs: bool = False
    """Whether to omit the log lines for the start and end of the attempt."""


Router = Callable[[BaseMessage], Route]
"""Called in the process that runs handlers, before each attempt and after a crash."""
