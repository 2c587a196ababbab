"""Runs long polls.

A poll ends early when its client disconnects or the broker stops.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from mqlite.broker.asgi import Receive
from mqlite.broker.budget import RequestBudget, overloaded_error
from mqlite.embedded.long_poll_stopper import LongPollStopper
from mqlite.errors import Canceled

T = TypeVar("T")

_WATCH_FOR_DISCONNECT_AFTER_S: Final = 0.01
"""A poll that finishes within this time needs no task to watch for a disconnect."""


class LongPollRunner:
    """Runs the long polls of one broker. Use it only on the event loop."""

    def __init__(self, budget: RequestBudget, max_polls: int) -> None:
        self._budget = budget
        self._max_polls = max_polls
        self._running_count = 0
        self.stopper = LongPollStopper()
        """At shutdown, its `stop_all` makes all polls return immediately with what they have."""

    async def run(self, poll: Callable[[], Coroutine[Any, Any, T]], asgi_receive: Receive) -> T:
        """Runs a poll and returns its result.

        If the client disconnects first, cancels the poll and raises Canceled. Raises Unavailable if
        too many polls are waiting.
        """
        if self._running_count >= self._max_polls:
            raise overloaded_error("too many long polls are waiting")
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
