"""Finds out which of a job's stored records made an attempt fail.

A job stores the result of each wait as a record, so that later runs take the same branch. Three
results raise an error in the task: a timeout, a failed child job, and a signal of the wrong type.
If that error makes the attempt fail, the record is marked as `fatal`. A manual retry or a new
signal can then replace the record, which would otherwise fail the job again.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, NoReturn

from mqlite.receiver.outcomes import Reject
from mqlite.types.job_steps import JobStep


class _RecordError(NamedTuple):
    """An error that was raised in the task, and the stored record that it came from."""

    error: BaseException
    record: JobStep


class RecordErrorTracker:
    """Remembers the errors that stored records have raised during one run of a task."""

    def __init__(self) -> None:
        self._raised: list[_RecordError] = []
        self._pending_error: BaseException | None = None
        """The latest error from a record, until the task begins another step or wait."""
        self._step_errors: list[BaseException] = []
        """The errors that the task's steps have raised since the first error from a record."""

    def raise_for_record(self, error: Exception, record: JobStep) -> NoReturn:
        """Raises the error, and remembers which record it came from."""
        # Of several timeouts of one wait, only the latest can fail the job. So drop any earlier
        # error of this record, which its `number` identifies.
        self._raised = [each for each in self._raised if each.record.number != record.number]
        self._raised.append(_RecordError(error, record))
        self._pending_error = error
        raise error

    def clear_pending_error(self) -> None:
        """Notes that the task has handled the latest error and moved on."""
        self._pending_error = None

    def add_step_error(self, error: BaseException) -> None:
        """Notes an error that one of the task's steps has raised."""
        if self._raised:
            self._step_errors.append(error)

    def classify_records(self, attempt_error: BaseException) -> Iterator[tuple[JobStep, bool]]:
        """Yields each record that has raised an error, and whether it caused `attempt_error`."""
        causes = self._find_causes(attempt_error)
        for error, record in self._raised:
            # Compare by type and arguments rather than by identity, because asyncio copies a
            # TimeoutError that comes from another thread.
            is_fatal = any(
                type(cause) is type(error) and cause.args == error.args for cause in causes
            )
            yield record, is_fatal

    def _find_causes(self, attempt_error: BaseException) -> list[BaseException]:
        """Returns the error, and all errors that are chained to it or grouped in it."""
        causes_by_id: dict[int, BaseException] = {}
        unvisited = [attempt_error]
        if isinstance(attempt_error, Reject) and self._pending_error is not None:
            # A task gives up by returning or raising `Reject`. Outside of an `except` block, Python
            # does not chain it to any error, so assume that the pending error led to it.
            unvisited.append(self._pending_error)
        while unvisited:
            cause = unvisited.pop()
            causes_by_id[id(cause)] = cause
            linked = [*cause.exceptions] if isinstance(cause, BaseExceptionGroup) else []
            # Do not follow the chain of a step's own error. If the step ran in an `except` block
            # for a timeout, Python chains the timeout to that error, although it did not cause it.
            if not any(cause is step_error for step_error in self._step_errors):
                linked += filter(None, [cause.__cause__, cause.__context__])
            unvisited += [error for error in linked if id(error) not in causes_by_id]
        return [*causes_by_id.values()]
