"""The options of tasks, as users write them."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol, TypedDict

from mqlite.durations import Duration, When
from mqlite.jobs import Limit

DEFAULT_QUEUE: Final = "default"

RetryOn = type[BaseException] | tuple[type[BaseException], ...] | Callable[[BaseException], bool]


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
    timezone: str


class TaskBehavior(TaskDefaults, total=False):
    """The options that tasks of an app and of Django share."""

    limit: int | Limit | Callable[..., Limit | None] | None
    unique: bool | str | Callable[..., object]
    debounce: Duration | None
    cron: str
    every: Duration


class AppOptions(TaskDefaults, total=False):
    """The defaults that `App` takes for its tasks."""

    queue: str
    priority: int


class TaskOptions(TaskBehavior, AppOptions, total=False):
    """What `App.task` takes."""

    name: str


class EnqueueOptions(TypedDict, total=False):
    """What `Task.using` takes."""

    on: Any
    delay: Duration | None
    at: When | None
    queue: str
    priority: int
    ttl: Duration | None
    retain: Duration
    id: str
    unique: str
    debounce: Duration | None
    limit: Limit | None
    after: str | HasId | Iterable[str | HasId]
    group_id: str
    correlation_id: str
    properties: dict[str, str] | None
