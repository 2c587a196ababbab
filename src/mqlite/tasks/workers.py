"""The workers of an app or of a Django backend."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from mqlite.receiver.frontend.workers import Workers
from mqlite.receiver.routes import Router
from mqlite.requests.base import RequestGenerator


class TaskWorkers(Workers):
    """`Workers` that create the tasks' queues and schedules at startup.

    `on_start` receives the open queue, and yields the requests that do so. `pool` has the options
    of `Workers`.
    """

    def __init__(self, on_start: Callable[[Any], RequestGenerator[None]], **pool: Any) -> None:
        super().__init__(**pool)
        self._on_start = on_start

    def route(self, queue: str, router: Router, *, uses_loop: bool, **options: Any) -> None:
        super().route(queue, router, uses_loop=uses_loop, **options)
        # The log names each queue's handler. Show "tasks" instead of the router's own name.
        vars(self._workers[queue])["__qualname__"] = "tasks"

    def establish(self, mq: Any) -> RequestGenerator[None]:
        """Yields the startup requests: those for schedules declared on `Workers`, then those of
        `on_start`."""
        if self._schedules:
            yield from super().establish(mq)
        yield from self._on_start(mq)
