"""The task class of mqlite's Django backend."""

from __future__ import annotations

from typing import Any

from mqlite.integrations.django.compat import base
from mqlite.tasks import direct_calls


class DjangoTask(base.Task):  # type: ignore[type-arg]  # Django's own class is not generic
    """A Django task that does not share the caller's steps and checkpoints when another task calls
    it directly."""

    __slots__ = ()

    def call(self, /, *args: Any, **kwargs: Any) -> Any:
        return direct_calls.call_task_directly(super().call, args, kwargs)

    async def acall(self, /, *args: Any, **kwargs: Any) -> Any:
        return await direct_calls.call_task_directly(super().acall, args, kwargs)
