"""Long polls: requests that wait, and that a departing client or a stop ends early."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from mqlite.broker.asgi import Receive
from mqlite.broker.budget import RequestBudget, overloaded
from mqlite.embedded.receiving import Waits
from mqlite.errors import Canceled

T = TypeVar("T")

_WATCH_AFTER_SECONDS: Final = 0.01
"""A poll that is answered sooner costs no watcher."""


class Polls:
    """The polls of one broker. Belongs to one event loop. `waits` is what they wait by: ended,
    they answer what they have."""

    def __init__(self, budget: RequestBudget, limit: int) -> None:
        self._budget = budget
        self._limit = limit
        self._running = 0
        self.waits = Waits()

    async def run(self, poll: Callable[[], Coroutine[Any, Any, T]], receive: Receive) -> T:
        """The poll's result. It is cancelled when the client goes away first; raises Canceled
        then, and Unavailable when too many wait."""
        if self._running >= self._limit:
            raise overloaded("too many long polls are waiting")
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
        """Wait until the poll has ended, early if the client goes away. It is not pending work
        meanwhile, and not counted as such."""
        gone = asyncio.ensure_future(_disconnect(receive))
        self._budget.requests -= 1
        try:
            await asyncio.wait((task, gone), return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                await _cancel(task)
                raise Canceled("the client disconnected")
        finally:
            self._budget.requests += 1
            gone.cancel()


async def _cancel(task: asyncio.Task[Any]) -> None:
    task.cancel()
    await asyncio.wait((task,))


async def _disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
