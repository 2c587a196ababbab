"""Keeps credentials from error trackers, which report the variables of a traceback's frames."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def hides_locals(function: Callable[P, T]) -> Callable[P, T]:
    """Decorates a function that handles credentials. Its exceptions keep their tracebacks, but the
    frames of the call, including a driver's, lose their variables."""

    @wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        callers_error = sys.exception()
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            del args, kwargs
            _clear_frames(error, {id(callers_error)})
            raise

    return wrapper


def _clear_frames(error: BaseException | None, skipped_ids: set[int]) -> None:
    if error is None or id(error) in skipped_ids:
        return
    skipped_ids.add(id(error))
    entry = error.__traceback__
    while entry is not None:
        with suppress(RuntimeError):  # the frame is still running
            entry.tb_frame.clear()
        entry = entry.tb_next
    _clear_frames(error.__cause__, skipped_ids)
    _clear_frames(error.__context__, skipped_ids)
