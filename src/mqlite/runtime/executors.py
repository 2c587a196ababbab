"""Thread executors for work that must continue until the process exits."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import ParamSpec, TypeVar

from mqlite.runtime.interrupts import ThreadCall

P = ParamSpec("P")
T = TypeVar("T")


class ExitSafeExecutor(ThreadPoolExecutor):
    """An executor that keeps working after the main thread has ended.

    The standard library's executors refuse work from then on, although other threads may keep the
    program running for days. This one then runs each call in a new thread.
    """

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        try:
            return super().submit(fn, *args, **kwargs)
        except RuntimeError as error:
            if "after interpreter shutdown" not in str(error):
                raise
        future: Future[T] = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(fn(*args, **kwargs))
                except BaseException as error:
                    future.set_exception(error)

        ThreadCall(run).start()
        return future
