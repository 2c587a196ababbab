"""Handles a *direct call*: a running task calls another task as a function, without enqueuing it.

The called task must not store its steps and checkpoints in the caller's job. Otherwise a second
call would find the values of the first call, and skip its work.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from contextlib import contextmanager
from types import CoroutineType
from typing import Any, TypeVar, cast

from mqlite.requests.base import RequestGenerator
from mqlite.requests.controls import ReportCost
from mqlite.tasks.context import _NO_JOB_CONTEXT, TaskContext, _current_task_context, current_task
from mqlite.tasks.steps.resumable import JobRun
from mqlite.tasks.unawaited_calls import must_be_awaited

T = TypeVar("T")


def call_task_directly(
    function: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any], version: int = 1
) -> T:
    """Calls a task's function, with a context that has the task's `version` and stores nothing."""
    caller = current_task()
    if caller.message is None and caller.version == version:  # no job is running
        return function(*args, **kwargs)
    context = (
        _DirectCallContext(caller, version) if caller.message else TaskContext(version=version)
    )
    with _as_current_task(context):
        result = function(*args, **kwargs)
    if isinstance(result, CoroutineType):
        return cast(T, _await_in_context(context, result))
    return result


async def _await_in_context(context: TaskContext, coroutine: Coroutine[Any, Any, T]) -> T:
    """Sets the context again, because a coroutine's body runs only when it is awaited."""
    with _as_current_task(context):
        return await coroutine


@contextmanager
def _as_current_task(context: TaskContext) -> Generator[None]:
    token = _current_task_context.set(context)
    try:
        yield
    finally:
        _current_task_context.reset(token)


class _DirectCallContext(TaskContext):
    """The context of a directly called task. It describes the caller's job, but steps, checkpoints,
    waits and cost reports behave as they do outside of a job."""

    __slots__ = ("version",)

    def __init__(self, caller: TaskContext, version: int) -> None:
        # Share all of the caller's other attributes; only the methods differ.
        self.__dict__ = caller.__dict__
        self.version = version

    def step(self, name: str, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        self._warn_of_unstored_step(name)
        self._warn_if_limited(name, fn)
        return _NO_JOB_CONTEXT.step(name, fn, *args, **kwargs)

    @must_be_awaited
    async def astep(self, name: str, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._warn_of_unstored_step(name)
        self._warn_if_limited(name, fn)
        return await _NO_JOB_CONTEXT.astep(name, fn, *args, **kwargs)

    def checkpoint(self, name: str, value: Any, *, on: Any = None) -> None:
        pass

    async def acheckpoint(self, name: str, value: Any, *, on: Any = None) -> None:
        pass

    def _restore_checkpoint(
        self, name: str, default: Any, value_type: Any
    ) -> RequestGenerator[Any]:
        return _NO_JOB_CONTEXT._restore_checkpoint(name, default, value_type)

    def _cost_report(self, cost: float) -> ReportCost | None:
        """The called task was charged nothing, and must not replace its caller's charge."""
        return _NO_JOB_CONTEXT._cost_report(cost)

    def _job_run_for_wait(self, method_name: str) -> JobRun:
        """Raises InvalidArgument, as every wait does outside of a job."""
        return _NO_JOB_CONTEXT._job_run_for_wait(method_name)

    def _warn_of_unstored_step(self, name: str) -> None:
        # If the caller made the direct call inside a step, that step stores the call's result.
        if not self._job_run.enclosing_step_name():
            self._job_run.warn("direct call", name)
