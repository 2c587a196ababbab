"""Routes: how one message is run where a queue carries several kinds of work, as with tasks."""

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
    """0 for the timeout of the queue's worker."""
    repeatable: bool = True
    """Whether the message may be started again after its process died."""
    failed: Callable[[BaseMessage, BaseException], Outcome] | None = None
    """Decides the outcome of a failed attempt: an exception, a timeout or a crash."""
    max_attempts: int = 0
    """For display; 0 for that of the queue."""
    scope: Callable[[Any], AbstractContextManager[object]] | None = None
    """Entered with the message before the `around_job` hooks, if there are any."""
    quiet: bool = False
    """Whether its starts and ends are left out of the log."""


Router = Callable[[BaseMessage], Route]
"""Called in the process that runs handlers, before each attempt and after a crash."""
