"""The workers of an app or of a Django backend."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from mqlite.receiver.frontend.workers import Workers
from mqlite.receiver.routes import Router
from mqlite.requests.base import RequestSteps


class TaskWorkers(Workers):
    """`Workers` that call `on_start` with their handle, to create queues and schedules."""

    def __init__(self, on_start: Callable[[Any], RequestSteps[None]], **pool: Any) -> None:
        super().__init__(**pool)
        self._on_start = on_start

    def route(self, queue: str, router: Router, *, uses_loop: bool, **options: Any) -> None:
        super().route(queue, router, uses_loop=uses_loop, **options)
        vars(self._workers[queue])["__qualname__"] = "tasks"  # for the log

    def establish(self, mq: Any) -> RequestSteps[None]:
        if self._schedules:
            yield from super().establish(mq)
        yield from self._on_start(mq)
