"""Reads why a worker gave up a job or attempt. Every release stores that only in the error's text,
so these words must not change. `engine/markers.py` has the errors that the engine writes."""

from typing import Final

from mqlite.types.jobs import INVALID_RESULT_REASON

UNKNOWN_TASK_REASON_PREFIX: Final = "UnknownTask"
NO_ATTEMPTS_LEFT: Final = "no attempts are left"


def is_unknown_task(error: str) -> bool:
    return error.startswith(f"{UNKNOWN_TASK_REASON_PREFIX}: ")


def is_invalid_result(error: str) -> bool:
    return error.startswith(f"{INVALID_RESULT_REASON}: ")


def had_no_attempts_left(error: str) -> bool:
    return NO_ATTEMPTS_LEFT in error
