"""Finds what an exception group, such as that of an `asyncio.TaskGroup`, means for a job."""

from __future__ import annotations

from mqlite.durations import to_ms
from mqlite.receiver.outcomes import Abandon, Outcome, Parked, Reject, Snooze


def leaves_of(error: BaseException) -> list[BaseException]:
    """Returns the exceptions in a group and its subgroups, or else the exception itself."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in leaves_of(member)]
    return [error]


def deciding_exception(error: BaseException) -> BaseException:
    """Returns the part of a group that decides the job's outcome, or else the exception itself.

    Real errors come first, and stay a group. Then come `Reject`, `Retry`, `Snooze` and a wait.
    """
    if not isinstance(error, BaseExceptionGroup):
        return error
    outcomes, real_errors = error.split((Outcome, Parked))
    if real_errors is not None:
        return error if outcomes is None else real_errors
    leaves = leaves_of(error)
    for kind in (Reject, Abandon, Snooze, Outcome):
        if matches := [leaf for leaf in leaves if isinstance(leaf, kind)]:
            return max(matches, key=lambda leaf: to_ms(getattr(leaf, "delay", 0), "delay"))
    return leaves[0]
