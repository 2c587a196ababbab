"""The checks that mqlite's Django backend makes before it enqueues a task."""

from __future__ import annotations

from typing import Any

import msgspec

import mqlite
from mqlite.integrations.django import results
from mqlite.integrations.django.compat import (
    base,
)
from mqlite.integrations.django.importing import import_task
from mqlite.receiver.signatures import POSITIONAL_KINDS, parameters_of
from mqlite.serialization.encoders import check_estimated_size, check_size
from mqlite.types.limits import DEFAULT_MAX_MESSAGE_BYTES


def require_importable(task: base.Task[..., Any]) -> None:
    """Raises unless importing the task's path, as a worker will, gives this same task."""
    if not _is_same_function(import_task(task.module_path).func, task.func):
        raise mqlite.InvalidArgument(
            f"{task.module_path} names another task, which a worker would run instead; give "
            "each function its own name"
        )


def refuse_huge_arguments(args: Any, kwargs: Any) -> None:
    """Raises MessageTooLarge for huge arguments. Call it before Django normalizes them, which takes
    many times the memory of their JSON. The exact size is checked later."""
    # First a cheap check of the strings and bytes, because encoding them takes memory too.
    check_estimated_size((args, kwargs), lambda: DEFAULT_MAX_MESSAGE_BYTES)
    try:
        size = len(msgspec.json.encode((args, kwargs)))
    except (TypeError, ValueError, OverflowError):
        return  # Django decides which types are accepted
    # Django encodes some types differently, so `size` is inexact. Allow it to be twice the limit.
    if size > 2 * DEFAULT_MAX_MESSAGE_BYTES:
        check_size(size, DEFAULT_MAX_MESSAGE_BYTES)  # raises


def to_json_arguments(task: base.Task[..., Any], args: Any, kwargs: Any) -> tuple[Any, Any]:
    """Returns the arguments as a worker will read them. Raises Django's TypeError or ValueError,
    with a note that names the argument."""
    try:
        return results.round_trip_json(args), results.round_trip_json(kwargs)
    except (TypeError, ValueError) as error:
        names = [each.name for each in parameters_of(task.func) if each.kind in POSITIONAL_KINDS]
        name_by_position = dict(enumerate(names[int(task.takes_context) :], 1))
        for key, value in (*enumerate(args, 1), *kwargs.items()):
            try:
                results.round_trip_json(value)
            except (TypeError, ValueError):
                error.add_note(
                    f"Argument {name_by_position.get(key, key)!r} of {task.module_path}, of type"
                    f" {type(value).__name__}, is not JSON. Pass plain data, such as an id."
                )
                break
        raise


def _is_same_function(imported: Any, enqueued: Any) -> bool:
    """Returns whether two functions are the same, allowing for a module reload, which creates new
    functions with equal code. Equal code is not enough for a closure, which may have captured
    different values."""
    imported_code = getattr(imported, "__code__", imported)
    enqueued_code = getattr(enqueued, "__code__", enqueued)
    return imported is enqueued or (imported_code == enqueued_code and not enqueued.__closure__)
