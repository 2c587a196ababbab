"""Reads why a worker gave up a job or attempt. The database has that only in the error's text,
so these words must not change. `engine/markers.py` has the errors that the engine writes."""

from typing import Final

from mqlite.types.jobs import INVALID_RESULT_REASON, NULL_RESULT_NOTE

UNKNOWN_TASK_REASON_PREFIX: Final = "UnknownTask"
NO_ATTEMPTS_LEFT: Final = "no attempts are left"


def is_unknown_task(error: str) -> bool:
    return error.startswith(f"{UNKNOWN_TASK_REASON_PREFIX}: ")


def is_invalid_result(error: str) -> bool:
    return error.startswith(f"{INVALID_RESULT_REASON}: ")


def reports_null_result(warning: str) -> bool:
    """For jobs stored by version 0.7, which has no record of `Job.result_mismatch`."""
    return NULL_RESULT_NOTE in warning


def had_no_attempts_left(error: str) -> bool:
    return NO_ATTEMPTS_LEFT in error
