"""The options of tasks, as users write them."""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Protocol, TypedDict

from mqlite.types.jobs import Limit
from mqlite.types.times import Duration, When

DEFAULT_QUEUE: Final = "default"

RetryOn = type[BaseException] | tuple[type[BaseException], ...] | Callable[[BaseException], bool]

_MQLITE_DIRECTORY: Final = os.path.dirname(os.path.dirname(__file__)) + os.sep


def warn_at_user_code(text: str) -> None:
    """Issues a warning about an option, attributed to the first caller outside of mqlite."""
    level = 1
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_code.co_filename.startswith(_MQLITE_DIRECTORY):
        level += 1
        frame = frame.f_back
    warnings.warn(text, stacklevel=level)


def warn_of_ineffective_options(options: Mapping[str, Any]) -> None:
    """Warns if options that were passed together make one of them ineffective."""
    if callable(options.get("backoff")) and options.get("max_backoff") is not None:
        warn_at_user_code(
            "max_backoff has no effect on a backoff function; limit the pause in the function"
        )


class HasId(Protocol):
    """A job, enqueued or not."""

    @property
    def id(self) -> str: ...


class TaskDefaults(TypedDict, total=False):
    """The options of a task that an app can set for all its tasks."""

    retries: int
    retry_on: RetryOn
    backoff: Duration | Callable[[int], Duration]
    max_backoff: Duration
    timeout: Duration | None
    ttl: Duration | None
    retain: Duration
    keep_arguments: bool
    timezone: str


class TaskBehavior(TaskDefaults, total=False):
    """The options that both `App` tasks and Django tasks accept."""

    limit: int | Limit | Callable[..., Limit | None] | None
    unique: bool | str | Callable[..., object]
    debounce: Duration | None
    max_debounce: Duration | None
    cron: str
    every: Duration


class AppOptions(TaskDefaults, total=False):
    """The defaults that `App` takes for its tasks."""

    queue: str
    priority: int


class TaskOptions(TaskBehavior, AppOptions, total=False):
    """The options of `App.task`."""

    name: str
    aliases: str | Iterable[str]


class EnqueueOptions(TypedDict, total=False):
    """The options of `Task.using`."""

    on: Any
    delay: Duration | None
    at: When | None
    queue: str
    priority: int
    ttl: Duration | None
    retain: Duration
    keep_arguments: bool
    id: str
    unique: str
    debounce: Duration | None
    max_debounce: Duration | None
    limit: Limit | None
    after: str | HasId | Iterable[str | HasId]
    group_id: str
    correlation_id: str
    properties: dict[str, str] | None
