"""Runs long polls, and ends them early when the client disconnects or the broker stops."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from mqlite.broker.asgi import Receive
from mqlite.broker.budget import RequestBudget, overloaded_error
from mqlite.embedded.receiving import LongPollStopper
from mqlite.errors import Canceled

T = TypeVar("T")

_WATCH_AFTER_SECONDS: Final = 0.01
"""A poll that finishes within this time needs no task to watch for a disconnect."""


class LongPollRunner:
    """The long polls of one broker. Use it only on the event loop.

    `stopper.end()` makes all polls return immediately with what they have.
    """

    def __init__(self, budget: RequestBudget, limit: int) -> None:
        self._budget = budget
        self._limit = limit
        self._running = 0
        self.stopper = LongPollStopper()

    async def run(self, poll: Callable[[], Coroutine[Any, Any, T]], receive: Receive) -> T:
        """Runs a poll and returns its result.

        If the client disconnects first, cancels the poll and raises Canceled. Raises Unavailable if
        too many polls are waiting.
        """
        if self._running >= self._limit:
            raise overloaded_error("too many long polls are waiting")
        task = asyncio.ensure_future(poll())
        self._running += 1
        try:
            await asyncio.wait((task,), timeout=_WATCH_AFTER_SECONDS)
            if not task.done():
                await self._wait(task, receive)
        finally:
            self._running -= 1
            if not task.done():
                await _cancel(task)
        return task.result()

    async def _wait(self, task: asyncio.Task[Any], receive: Receive) -> None:
        """Waits until the poll ends or the client disconnects. An idle poll does no work, so it
        does not count against the request budget meanwhile."""
        disconnected = asyncio.ensure_future(_wait_for_disconnect(receive))
        self._budget.pending_requests -= 1
        try:
            await asyncio.wait((task, disconnected), return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                await _cancel(task)
                raise Canceled("the client disconnected")
        finally:
            self._budget.pending_requests += 1
            disconnected.cancel()


async def _cancel(task: asyncio.Task[Any]) -> None:
    task.cancel()
    await asyncio.wait((task,))


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
