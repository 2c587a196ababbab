"""Keeps the errors of a job's steps, so that a later run takes the same branches.

A step's name has a sequence of errors, and at most one result. An error is stored before the next
step, checkpoint or wait takes effect. When a run fails, the errors of the steps that the retry
should call again are cleared.
"""

from __future__ import annotations

import re
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any, Literal
from weakref import WeakKeyDictionary

import msgspec

from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_rlock
from mqlite.tasks.steps.concurrency import current_caller
from mqlite.types.job_steps import MAX_STEPS, JobStep, StoredError


class ErrorData(msgspec.Struct, omit_defaults=True):
    """What the database holds of a step's error."""

    step: str
    function: str = ""
    kind: Literal["raised", "canceled", "unstorable", "rerun", "cleared", "warning"] = "raised"
    """With "unstorable", the function has returned a result that could not be stored. With "rerun",
    the task needs the original exception, so every run calls the function. "cleared" marks where
    an error was before a retry. A "warning" reports that a step has succeeded after its fallback."""
    exception: dict[str, Any] = {}
    after_s: float = 0
    """For a canceled step: how long the run had lasted."""
    position: int = 0
    """A checksum of the checkpoints that the run had restored when it called the step."""
    warning: str = ""
    """The database shows this text on the job."""
    has_fallback: bool = False
    """For a cleared error; see `StepError`."""


@dataclass(eq=False)
class StepError:
    """A step's error, with what the job has done since."""

    index: int
    data: ErrorData
    is_replayed: bool = False
    tick: int = 0
    """When this run raised the error; see `StepErrorLog.tick`."""
    identity: tuple[type, int, tuple[Any, ...]] | None = None
    """The exception's class, id and arguments. The exception itself would keep the step's local
    variables alive, such as a connection with an open transaction."""
    caller: int = 0
    """The number of the thread or asyncio task that called the step."""
    is_async: bool = False
    later_step: str = ""
    """The first step or gather that has completed since."""
    has_later_wait: bool = False
    has_fallback: bool = False
    """Whether a step has completed in an `except` or `finally` block for this error."""


class StepErrorLog:
    """The errors of one job's steps, as one run sees them. Threads may share it."""

    def __init__(
        self,
        warn: Callable[..., None],
        report: Callable[[str, str], str],
        refuse: Callable[..., None] | None,
    ) -> None:
        """`report` takes a step and its fallback, and returns the job's warning. With
        `strict_steps`, `refuse` takes a cause and a step, and ends the run."""
        self.tick = count(1).__next__
        """Numbers the run's errors and the starts of its steps in their order."""
        self._warn = warn
        self._report = report
        self._refuse = refuse
        self._lock = new_rlock()
        self._next_index = 0
        self._to_replay: dict[str, deque[StepError]] = defaultdict(deque)
        self._raised: list[StepError] = []
        self._without_later_step: list[StepError] = []
        self._replayed_at_other_position: list[tuple[StepError, str]] = []
        self._function_by_rerun_step: dict[str, str] = {}
        self._later_step_by_rerun_step: dict[str, str] = {}
        self._completed_steps: set[str] = set()
        self._callers: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        """Numbers threads and asyncio tasks by the tick at which they were first seen."""
        self._last_start_by_caller: dict[int, int] = {}
        """When each of them began the last step that it completed before the run failed."""
        self._stored_names: list[str] = []
        """The steps and gathers of earlier runs, newest first."""
        self._cleared: dict[str, tuple[StepError, int]] = {}
        """Each step's cleared error, and how many of the stored names are newer."""
        self._sent: set[int] = set()
        self._changes: dict[int, ErrorData | None] = {}

    def load(self, stored: Iterable[StoredError], records: Iterable[JobStep]) -> None:
        errors = []
        stored_steps = set()
        later_step, has_later_wait = "", False
        history: list[StoredError | JobStep] = [*stored, *records]
        for each in sorted(history, key=lambda each: -each.number):
            if isinstance(each, JobStep):
                if each.kind in ("step", "gather"):
                    later_step = each.name
                    self._stored_names.append(each.name)
                if each.kind == "step":
                    stored_steps.add(each.name)
                has_later_wait |= each.kind in ("sleep", "wait", "gather")
                continue
            self._next_index = max(self._next_index, each.index + 1)
            with suppress(msgspec.ValidationError):
                error = StepError(each.index, msgspec.convert(each.value, ErrorData), True)
                error.later_step, error.has_later_wait = later_step, has_later_wait
                if error.data.kind == "cleared":
                    self._cleared[error.data.step] = error, len(self._stored_names)
                else:
                    errors.append(error)
        for error in sorted(errors, key=lambda error: error.index):
            if error.data.kind == "rerun" and self._refuse and error.data.step not in stored_steps:
                error.data.kind = "raised"  # The task has become strict since.
            if error.data.kind == "warning":
                self._changes[error.index] = error.data  # A redrive deletes the job's notes.
            elif error.data.kind == "rerun":
                self._function_by_rerun_step[error.data.step] = error.data.function
                self._note_later_step(error)
            else:
                self._to_replay[error.data.step].append(error)

    # During the run

    def next_to_replay(self, step: str, position: int) -> StepError | None:
        """Returns the error that an earlier run got from this call of the step, if any."""
        errors = self._to_replay.get(step)
        if not errors or step in self._function_by_rerun_step:
            return None
        # A loop that continues at a checkpoint skips its earlier calls, and so their errors.
        if any(error.data.position == position for error in errors):
            while errors[0].data.position != position:
                errors.popleft()
        elif errors[-1].data.kind == "unstorable":
            return errors[-1]
        elif errors[0].has_later_wait and not errors[0].later_step:
            self.announce_rerun("skipped error", errors[0])
            while errors:
                self.clear(errors.pop())
            return None
        elif errors[0].has_later_wait:
            self._replayed_at_other_position.append((errors[0], errors[0].later_step))
        return errors[0] if errors[0].data.kind == "unstorable" else errors.popleft()

    def add(self, data: ErrorData, exception: BaseException) -> None:
        """Notes an error that a step has just raised."""
        with self._lock:
            error = StepError(self._next_index, data)
            self._next_index += 1
            if error.index >= MAX_STEPS:
                self._warn("too many errors", data.step)
            elif data.step not in self._function_by_rerun_step:
                self._changes[error.index] = data
            if data.kind == "unstorable":
                self._to_replay[data.step].append(error)
            self.note_raised(error, exception)

    def note_raised(self, error: StepError, exception: BaseException) -> None:
        with self._lock:
            if self._refuse:
                error.caller = self._number_of(current_caller())
                error.is_async = not isinstance(current_caller(), threading.Thread)
                for sibling in asyncio.all_tasks() if error.is_async else ():
                    self._number_of(sibling)
            error.tick = self.tick()
            error.identity = (type(exception), id(exception), exception.args)
            self._raised.append(error)
            self._without_later_step.append(error)

    def _number_of(self, caller: Any) -> int:
        return self._callers.setdefault(caller, self.tick())

    def note_completed(
        self,
        step: str,
        began_at: int,
        handling: Iterable[StepError] = (),
        *,
        is_failing: bool = False,
    ) -> None:
        """Notes that a step has a result. It began in the handlers of the errors `handling`."""
        with self._lock:
            self._completed_steps.add(step)
            if self._refuse and self._raised and not is_failing:
                self._last_start_by_caller[self._number_of(current_caller())] = began_at
            errors = self._without_later_step
            self._without_later_step = [error for error in errors if error.tick > began_at]
            for error in errors:
                if error.tick < began_at:
                    error.later_step = step
            for error in handling:
                error.has_fallback = True

    def find(self, exceptions: Iterable[BaseException]) -> list[StepError]:
        """Returns the errors that this run's steps have raised as these exceptions."""
        found = []
        for exception in exceptions:
            # asyncio copies a TimeoutError that comes from another thread, but keeps its arguments.
            may_be_copy = type(exception) is TimeoutError and bool(exception.args)
            for error in reversed(self._raised):
                assert error.identity is not None
                cls, id_, args = error.identity
                is_same = cls is type(exception) and (id_ == id(exception) or may_be_copy)
                if is_same and [*map(id, args)] == [*map(id, exception.args)]:
                    found.append(error)
                    break
        return found

    def announce_rerun(self, cause: str, error: StepError, *details: str) -> None:
        """Warns that the error's step runs again, or ends the run if the task is strict."""
        (self._refuse or self._warn)(cause, error.data.step, *details)
        self._note_later_step(error)

    def _note_later_step(self, error: StepError) -> None:
        if error.later_step:
            self._later_step_by_rerun_step.setdefault(error.data.step, error.later_step)

    def refuse_unstored(self) -> None:
        """Ends a strict run that goes on after an error which no later run would get."""
        if self._refuse and self._raised:
            error = self._raised[-1]
            if error.index >= MAX_STEPS:
                self._refuse("too many errors", error.data.step)

    def note_success(self, step: str) -> bool:
        """Reports it, and returns True, if a later step had completed after this step's error."""
        later_step = self._later_step_by_rerun_step.pop(step, "")
        if later_step:
            data = ErrorData(step, kind="warning", warning=self._report(step, later_step))
            with self._lock:
                if self._next_index < MAX_STEPS:
                    self._changes[self._next_index] = data
                    self._next_index += 1
        return bool(later_step)

    def stop_replaying(self, cause: str, error: StepError, *details: str) -> None:
        """Makes every run call the error's step, because the rebuilt exception is not enough."""
        self.announce_rerun(cause, error, *details)
        function = error.data.function
        with self._lock:
            errors = [error]
            # Each discovery restarts the run. A second one for a function indicates a loop, so
            # the function's remaining steps are included.
            if function in self._function_by_rerun_step.values():
                remaining = (each for queue in self._to_replay.values() for each in queue)
                errors += [each for each in remaining if each.data.function == function]
            for each in errors:
                if each.data.kind == "raised":
                    self._function_by_rerun_step[each.data.step] = function
                    self._changes[each.index] = msgspec.structs.replace(each.data, kind="rerun")
                    self._note_later_step(each)

    # At the end of the run

    @property
    def has_replayed(self) -> bool:
        return any(error.is_replayed for error in self._raised)

    def clear_skipped(self) -> None:
        """Clears each error that this run has replayed without reaching the step that followed it.
        It belongs to an earlier turn of a loop, which would otherwise never call its step again."""
        for error, later_step in self._replayed_at_other_position:
            if later_step not in self._completed_steps:
                self.announce_rerun("skipped error", error)
                self.clear(error)

    def report_changed_branches(self, position: int, *, has_returned: bool) -> bool:
        """Reports each step that has succeeded in a retry, if the run has left out a step that
        followed its error. That one was a fallback. Returns whether there is a report to store."""
        names, count_before = self._stored_names, len(self._cleared)
        for step, (error, newer) in [*self._cleared.items()]:
            data = error.data
            if step not in self._completed_steps or not (has_returned or data.has_fallback):
                continue
            left_out = [name for name in names[:newer] if name not in self._completed_steps]
            # A loop over the items that remain to be done leaves out steps too.
            skips_done_items = (
                position != data.position
                or not self._completed_steps.issuperset(names[newer : newer + 1])
                or [*map(_first_word, left_out[-2:])] == [_first_word(step)] * 2
            )
            has_left_handler = data.has_fallback and error.later_step in left_out
            if has_left_handler or (has_returned and left_out and not skips_done_items):
                with self._lock:
                    if self._cleared.pop(step, None):
                        warning = self._report(step, left_out[-1])
                        self._changes[error.index] = ErrorData(
                            step, kind="warning", warning=warning
                        )
        return len(self._cleared) < count_before

    def clear_for_retry(
        self,
        fatal: Collection[StepError],
        *,
        uncaught: Collection[StepError],
        keep_handled: bool,
        is_rejected: bool,
        is_last: bool,
    ) -> StepError | None:
        """Clears the errors whose steps the next attempt should call again.

        `fatal` has the errors that failed the run, and `uncaught` those that the task has raised
        as they are. With `keep_handled`, another error stays if a later step has completed.
        `is_last` says that only a manual retry can follow.

        Returns a fatal error that stays because the task is strict, if any.
        """
        # A task that goes on after errors and raises one of them later wants them all retried.
        collected = [error for error in fatal if error.later_step and not error.has_fallback]
        first_tick = min((error.tick for error in collected), default=self.tick())
        functions = {error.data.function for error in collected}
        refused = None
        for error in [*self._raised]:
            step, is_fatal = error.data.step, error in fatal
            is_peer = error.tick > first_tick or error.data.function in functions
            is_handled = error.later_step and (error.has_fallback or not is_peer)
            if keep_handled and is_handled and not is_fatal:
                continue
            has_gone_on = error.later_step and step not in self._completed_steps
            if (
                self._refuse
                and error.later_step
                and not (error in uncaught and self._only_siblings_went_on(error))
            ):
                if has_gone_on and is_fatal:
                    refused = error
                elif has_gone_on and not is_rejected:
                    self._warn("kept error", step, error.later_step)
                continue
            if error.data.kind == "unstorable" and not is_last:
                continue
            self.clear(error)
            if has_gone_on:
                self._mark_cleared(error)
                if not (is_rejected and is_fatal):
                    self._warn("cleared error", step, error.later_step)
        return refused

    def _only_siblings_went_on(self, error: StepError) -> bool:
        """Whether the later steps ran concurrently, while the error was on its way to the task."""
        main = self._number_of(current_caller())
        later = [each for each, at in [*self._last_start_by_caller.items()] if at > error.tick]
        if error.has_fallback or main in (error.caller, *later):
            return False
        # A pool reuses and starts threads by itself, but only the task's code does so in asyncio.
        return not error.is_async or all(
            each != error.caller and each < error.tick for each in later
        )

    def _mark_cleared(self, error: StepError) -> None:
        step = error.data.step
        is_known = step in self._cleared or step in self._function_by_rerun_step
        if error.index < MAX_STEPS and not is_known:
            with self._lock:
                self._changes[error.index] = ErrorData(
                    step,
                    kind="cleared",
                    position=error.data.position,
                    has_fallback=error.has_fallback,
                )

    # Storage

    def clear(self, error: StepError) -> None:
        with self._lock:
            if error.is_replayed or error.index in self._sent:
                self._changes[error.index] = None
            else:
                self._changes.pop(error.index, None)

    def changes_to_save(self) -> dict[int, ErrorData | None]:
        """Returns the changes that are not known to be committed; None deletes an error."""
        with self._lock:
            self._sent.update(self._changes)
            return dict(self._changes)

    @property
    def unsaved_count(self) -> int:
        return len(self._changes)

    def confirm(self, changes: dict[int, ErrorData | None]) -> None:
        with self._lock:
            for index, data in changes.items():
                if self._changes.get(index) == data:
                    self._changes.pop(index, None)


def _first_word(name: str) -> str:
    return re.split(r"[\W\d_]", name)[0]
