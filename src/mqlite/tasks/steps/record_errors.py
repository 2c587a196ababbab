"""Finds out which of a job's stored records made an attempt fail.

When a job runs again, the task starts from the beginning. Each wait then returns its stored result,
so that the task takes the same branch as before.

Three kinds of result raise an error in the task: a timeout, a failed child job, and a signal whose
value has the wrong type. Suppose that a wait times out, and the task does not catch the error.
Every retry would read the stored timeout, and fail again. So the worker marks the record that
caused the failure, which allows a manual retry or a new signal to replace that record. A record
whose error the task has handled must not be marked, and neither must one whose error a fallback has
made final. This module distinguishes these cases.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, NoReturn

from mqlite.receiver.outcomes import Reject
from mqlite.types.job_steps import JobStep


class Fallback(NamedTuple):
    """A step or gather in the `except` or `finally` block for a record's error."""

    name: str
    may_undo: bool
    """Whether another step has completed before it."""


class RecordErrorTracker:
    """Remembers the errors that stored records have raised during one run of a task."""

    def __init__(self, is_step_error: Callable[[BaseException], object]) -> None:
        self._raised: dict[int, tuple[Sequence[BaseException], JobStep]] = {}
        """The latest errors of each record, by its number. Only those can fail the job."""
        self._error_just_raised: BaseException | None = None
        """The latest error from a record, or None if the task has since begun a step or a wait."""
        self._is_step_error = is_step_error
        self._handled_by_async_call: dict[str, list[JobStep]] = {}
        self._completed: set[str] = set()
        self._fallbacks_by_record: dict[int, set[str]] = defaultdict(set)
        self._latest_fallback_by_record: dict[int, Fallback] = {}

    def raise_and_remember(self, error: Exception, record: JobStep) -> NoReturn:
        """Raises the error, and remembers which record it came from."""
        self.remember([error], record)
        self._error_just_raised = error
        raise error

    def remember(self, errors: Sequence[BaseException], record: JobStep) -> None:
        """Remembers errors that the task gets as values, and may raise itself."""
        self._raised[record.number] = errors, record
        self._latest_fallback_by_record.pop(record.number, None)  # That was for an earlier timeout.

    def note_async_call(self, name: str) -> None:
        """Remembers the caller's handlers for a step or gather that may run in another asyncio task."""
        self._handled_by_async_call[name] = self.handled_by(name)

    def handled_by(self, name: str) -> list[JobStep]:
        """Returns the waits and gathers in whose errors' handlers the task has called this step."""
        records = self._handled_by_async_call.pop(name, [])
        if self._raised and (handled := sys.exception()) is not None:
            records += [
                record
                for record, is_handled in self._classify(linked_exceptions(handled))
                if is_handled and record.kind != "signal"
            ]
        return records

    def note_completed(self, name: str) -> None:
        self._completed.add(name)

    def note_fallback(self, name: str, record: JobStep) -> None:
        fallbacks = self._fallbacks_by_record[record.number]
        fallbacks.add(name)
        earlier = self._latest_fallback_by_record.get(record.number)
        if not (earlier and earlier.may_undo):
            may_undo = not self._completed <= fallbacks
            self._latest_fallback_by_record[record.number] = Fallback(name, may_undo)

    def fallback_of(self, record: JobStep) -> Fallback | None:
        """Returns the step that has handled the record's latest error, if any."""
        return self._latest_fallback_by_record.get(record.number)

    def note_task_moved_on(self) -> None:
        """Notes that the task is beginning a step or wait, and so has handled any earlier error."""
        self._error_just_raised = None

    def classify_records(self, attempt_error: BaseException) -> Iterator[tuple[JobStep, bool]]:
        """Yields each record that has raised an error, and whether it caused `attempt_error`."""
        return self._classify(self.find_causes(attempt_error))

    def _classify(self, causes: Sequence[BaseException]) -> Iterator[tuple[JobStep, bool]]:
        for errors, record in [*self._raised.values()]:
            yield record, any(_is_same_error(cause, each) for cause in causes for each in errors)

    def find_causes(self, attempt_error: BaseException) -> list[BaseException]:
        """Returns the error, and all errors that are chained to it or grouped in it."""
        errors = [attempt_error]
        if isinstance(attempt_error, Reject) and self._error_just_raised is not None:
            # A task raises `Reject` to fail its job without retries. It may catch a timeout, leave
            # the `except` block, and raise `Reject` only then. Python does not chain the two errors
            # in that case. But the task has run no step or wait in between, so assume that the
            # timeout was the reason.
            errors.append(self._error_just_raised)
        # Do not follow the chain of a step's own error. Suppose that a step fails inside an
        # `except` block for a timeout. Python then chains the timeout to the step's error,
        # although the timeout did not cause it.
        return linked_exceptions(*errors, ends_chain=self._is_step_error)

    def has_raised(self, exception: BaseException) -> bool:
        raised = (each for errors, _ in [*self._raised.values()] for each in errors)
        return any(_is_same_error(exception, each) for each in raised)


def _is_same_error(first: BaseException, second: BaseException) -> bool:
    """Compares by value, because asyncio copies a TimeoutError that comes from another thread."""
    return type(first) is type(second) and first.args == second.args


def linked_exceptions(
    *errors: BaseException, ends_chain: Callable[[BaseException], object] = lambda _: False
) -> list[BaseException]:
    """Returns the errors, and all errors that are chained to them or grouped in them."""
    found: dict[int, BaseException] = {}
    unvisited: list[BaseException | None] = [*errors]
    while unvisited:
        error = unvisited.pop()
        if error is not None and id(error) not in found:
            found[id(error)] = error
            if isinstance(error, BaseExceptionGroup):
                unvisited += error.exceptions
            if not ends_chain(error):
                unvisited += [error.__cause__, error.__context__]
    return [*found.values()]
