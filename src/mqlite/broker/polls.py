"""Runs long polls.

A poll ends early when its client disconnects or the broker stops.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from mqlite.broker.asgi import SHORT_OF_FILES_SCOPE_KEY, Receive, Scope
from mqlite.broker.budget import RequestBudget, overloaded_error
from mqlite.embedded.long_poll_stopper import LongPollStopper
from mqlite.errors import Canceled, Unavailable
from mqlite.runtime.safe_logging import get_logger

T = TypeVar("T")

_WATCH_FOR_DISCONNECT_AFTER_S: Final = 0.01
"""A poll that finishes within this time needs no task to watch for a disconnect."""
_WARNING_INTERVAL_S: Final = 60


class LongPollRunner:
    """Runs the long polls of one broker. Use it only on the event loop."""

    def __init__(self, budget: RequestBudget, max_polls: int) -> None:
        self._budget = budget
        self._max_polls = max_polls
        self._running_count = 0
        self._next_warning_at_s = float("-inf")
        self.stopper = LongPollStopper()
        """At shutdown, its `stop_all` makes all polls return immediately with what they have."""

    async def run(
        self, poll: Callable[[], Coroutine[Any, Any, T]], scope: Scope, asgi_receive: Receive
    ) -> T:
        """Runs a poll and returns its result.

        If the client disconnects first, cancels the poll and raises Canceled. Raises Unavailable if
        too many polls are waiting, or too many connections are open.
        """
        if self._running_count >= self._max_polls:
            raise self._refuse("too many long polls are waiting")
        if SHORT_OF_FILES_SCOPE_KEY in scope:
            raise self._refuse("the broker is near its limit on open files (ulimit -n)")
        task = asyncio.ensure_future(poll())
        self._running_count += 1
        try:
            await asyncio.wait((task,), timeout=_WATCH_FOR_DISCONNECT_AFTER_S)
            if not task.done():
                await self._wait_for_poll_or_disconnect(task, asgi_receive)
        finally:
            self._running_count -= 1
            if not task.done():
                await _cancel_and_wait(task)
        return task.result()

    def _refuse(self, reason: str) -> Unavailable:
        """Returns the error for the client, and occasionally logs its reason."""
        if (now := time.monotonic()) >= self._next_warning_at_s:
            self._next_warning_at_s = now + _WARNING_INTERVAL_S
            get_logger("mqlite.broker").warning(
                "refusing further long polls, with %d waiting: %s", self._running_count, reason
            )
        return overloaded_error(reason)

    async def _wait_for_poll_or_disconnect(
        self, task: asyncio.Task[Any], asgi_receive: Receive
    ) -> None:
        """Waits until the poll ends or the client disconnects. An idle poll does no work, so it
        does not count toward the limit on pending requests meanwhile."""
        disconnected = asyncio.ensure_future(_wait_for_disconnect(asgi_receive))
        self._budget.pending_requests -= 1
        try:
            await asyncio.wait((task, disconnected), return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                await _cancel_and_wait(task)
                raise Canceled("the client disconnected")
        finally:
            self._budget.pending_requests += 1
            disconnected.cancel()


async def _cancel_and_wait(task: asyncio.Task[Any]) -> None:
    task.cancel()
    await asyncio.wait((task,))


async def _wait_for_disconnect(asgi_receive: Receive) -> None:
    while (await asgi_receive())["type"] != "http.disconnect":
        pass
