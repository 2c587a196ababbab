"""Keeps the errors of a job's steps, so that a later run takes the same branches.

A step's name has a sequence of errors, and at most one result. An error is stored before the next
step, checkpoint or wait takes effect. When a run fails, the errors of the steps that the retry
should call again are cleared.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any, Literal

import msgspec

from mqlite.runtime.locks import new_rlock
from mqlite.types.job_steps import MAX_STEPS, JobStep, StoredError


class ErrorData(msgspec.Struct, omit_defaults=True):
    """What the database holds of a step's error."""

    step: str
    function: str = ""
    kind: Literal["raised", "canceled", "unstorable", "rerun", "warning"] = "raised"
    """With "unstorable", the function has returned a result that could not be stored. With "rerun",
    the task needs the original exception, so every run calls the function. A "warning" is no error:
    it reports that such a call has succeeded."""
    exception: dict[str, Any] = {}
    after_s: float = 0
    """For a canceled step: how long the run had lasted."""
    position: int = 0
    """A checksum of the checkpoints that the run had restored when it called the step."""
    warning: str = ""
    """The database shows this text on the job."""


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
    later_step: str = ""
    """The first step or gather that has completed since."""
    has_later_wait: bool = False
    has_fallback: bool = False
    """Whether a step has completed in an `except` or `finally` block for this error."""


class StepErrorLog:
    """The errors of one job's steps, as one run sees them. Threads may share it."""

    def __init__(
        self, warn: Callable[..., None], refuse: Callable[[str, str], None] | None
    ) -> None:
        """With `strict_steps`, `refuse` takes a cause and a step, and ends the run."""
        self.tick = count(1).__next__
        """Numbers the run's errors and the starts of its steps in their order."""
        self._warn = warn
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
        self._sent: set[int] = set()
        self._changes: dict[int, ErrorData | None] = {}

    def load(self, stored: Iterable[StoredError], records: Iterable[JobStep]) -> None:
        errors = []
        stored_steps = set()
        later_step, has_later_wait = "", False
        history: list[StoredError | JobStep] = [*stored, *records]
        for each in sorted(history, key=lambda each: -each.number):
            if isinstance(each, JobStep):
                later_step = each.name if each.kind in ("step", "gather") else later_step
                if each.kind == "step":
                    stored_steps.add(each.name)
                has_later_wait |= each.kind in ("sleep", "wait", "gather")
                continue
            self._next_index = max(self._next_index, each.index + 1)
            with suppress(msgspec.ValidationError):
                error = StepError(each.index, msgspec.convert(each.value, ErrorData), True)
                error.later_step, error.has_later_wait = later_step, has_later_wait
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
            error.tick = self.tick()
            error.identity = (type(exception), id(exception), exception.args)
            self._raised.append(error)
            self._without_later_step.append(error)

    def note_completed(self, step: str, began_at: int, handling: Iterable[StepError] = ()) -> None:
        """Notes that a step has a result. It began in the handlers of the errors `handling`."""
        with self._lock:
            self._completed_steps.add(step)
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

    def announce_rerun(self, cause: str, error: StepError) -> None:
        """Warns that the error's step runs again, or ends the run if the task is strict."""
        (self._refuse or self._warn)(cause, error.data.step)
        self._note_later_step(error)

    def _note_later_step(self, error: StepError) -> None:
        if error.later_step:
            self._later_step_by_rerun_step.setdefault(error.data.step, error.later_step)

    def refuse_unstored(self, *, has_old_broker: bool) -> None:
        """Ends a strict run that goes on after an error which no later run would get."""
        if self._refuse and self._raised:
            error = self._raised[-1]
            if has_old_broker or error.index >= MAX_STEPS:
                self._refuse("old broker" if has_old_broker else "too many errors", error.data.step)

    def note_success(self, step: str, report: Callable[[str, str], str]) -> bool:
        """Reports it, and returns True, if a later step had completed after this step's error."""
        later_step = self._later_step_by_rerun_step.pop(step, "")
        if later_step:
            data = ErrorData(step, kind="warning", warning=report(step, later_step))
            with self._lock:
                if self._next_index < MAX_STEPS:
                    self._changes[self._next_index] = data
                    self._next_index += 1
        return bool(later_step)

    def stop_replaying(self, cause: str, error: StepError) -> None:
        """Makes every run call the error's step, because the rebuilt exception is not enough."""
        self.announce_rerun(cause, error)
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

    def clear_for_retry(
        self, fatal: Collection[StepError], *, keep_handled: bool, is_rejected: bool, is_last: bool
    ) -> None:
        """Clears the errors whose steps the next attempt should call again.

        `fatal` has the errors that failed the run. With `keep_handled`, another error stays if a
        later step has completed. `is_last` says that only a manual retry can follow.
        """
        # A task that goes on after errors and raises one of them later wants them all retried.
        collected = [error for error in fatal if error.later_step and not error.has_fallback]
        first_tick = min((error.tick for error in collected), default=self.tick())
        functions = {error.data.function for error in collected}
        for error in [*self._raised]:
            step, is_fatal = error.data.step, error in fatal
            is_peer = error.tick > first_tick or error.data.function in functions
            is_handled = error.later_step and (error.has_fallback or not is_peer)
            is_kept = keep_handled or (self._refuse and error.has_fallback)
            if is_kept and is_handled and not is_fatal:
                continue
            if error.data.kind == "unstorable" and not is_last:
                continue
            self.clear(error)
            runs_again = step not in self._completed_steps and not (is_rejected and is_fatal)
            if error.later_step and runs_again:
                self._warn("cleared error", step, error.later_step)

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
