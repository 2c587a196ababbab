"""The class of the tasks of our backend."""

from __future__ import annotations

from typing import Any

from mqlite.integrations.django.compat import base
from mqlite.tasks import direct_calls


class DjangoTask(base.Task):  # type: ignore[type-arg]  # Django's own class is not generic
    """A task that another one calls directly does not share that one's steps and checkpoints."""

    __slots__ = ()

    def call(self, /, *args: Any, **kwargs: Any) -> Any:
        return direct_calls.call(super().call, args, kwargs)

    async def acall(self, /, *args: Any, **kwargs: Any) -> Any:
        return await direct_calls.call(super().acall, args, kwargs)
