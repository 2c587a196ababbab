"""Implements `retries_per_step`: a step that completes gives back the attempts that it has failed.

A step completes only once, so a job that always fails still ends. The last attempt gives nothing
back, because the task may have acted on its being the last.

An exception leaves a `FailedAttempt`, which names its steps. A crash, a timeout or a lost lease
leaves none. The first step that the next run calls then counts as the cause, but only if that run
has replayed the newest stored step. A step whose name differs in each run is thus no progress.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from mqlite.requests.base import RequestGenerator
from mqlite.requests.resumable import GiveBackFailures
from mqlite.tasks.retries import failures_given_back
from mqlite.tasks.steps.lease_retries import claim_of
from mqlite.tasks.steps.record_cache import JobRecordCache
from mqlite.tasks.steps.step_errors import FailedAttempt, StepErrorLog

if TYPE_CHECKING:
    from mqlite.receiver.deliveries import AnyDelivery

_MAX_STORED_STEPS: Final = 32


class StepAttempts:
    """Finds the step that one run recovers, and reports it to the database."""

    def __init__(
        self, message: AnyDelivery, records: JobRecordCache, errors: StepErrorLog, max_attempts: int
    ) -> None:
        self.has_failed = False
        """Whether the run has ended with an exception that a retry may follow."""
        self._message, self._records, self._errors = message, records, errors
        self._failures = message.failure_count
        self._stored_total = message.failures_given_back
        counted = self._failures - self._stored_total
        self._may_give_back = 0 < counted < max_attempts - 1
        self._first_called = ""
        self._completed: set[str] = set()
        self._unsaved: list[GiveBackFailures] = []

    def note_called(self, step: str) -> None:
        self._first_called = self._first_called or step

    def note_completed(self, step: str, *, is_committed: bool) -> bool:
        """Returns whether the step gives attempts back."""
        self._completed.add(step)
        if not (request := self._build_request(step)):
            return False
        self._unsaved.append(request)
        if is_committed:
            self._raise_total(request.total)
        return True

    def requests_after(self, step: str) -> Iterator[GiveBackFailures]:
        """Yields what to write in the transaction that stores `step`, if that blocks `save`."""
        if request := next(filter(None, [self._build_request(step), *self._unsaved]), None):
            yield request

    def save(self) -> RequestGenerator[None]:
        """A step's transaction may be open or rolled back, so the database decides. A request that
        has had no effect, or that was canceled, is sent again the next time."""
        if (latest := self._errors.failed_attempt) and latest.number > self._failures:
            self._errors.set_failed_attempt(None)  # A manual retry has reset the numbers.
        for request in [*self._unsaved]:
            if request.total > self._stored_total:
                self._stored_total = max((yield request), self._stored_total)
                self._raise_total(self._stored_total)

    def save_at_end(self) -> RequestGenerator[None]:
        """Also notes a failure among the errors of the steps, which the caller must then save."""
        if self.has_failed:
            yield from self._records.load()
        yield from self.save()
        if self.has_failed:
            self._errors.set_failed_attempt(self._describe_failure())
            self._failures += 1  # The stored number must not look like one from before a retry.
            self.has_failed = self._may_give_back = False

    def _describe_failure(self) -> FailedAttempt:
        steps = self._errors.list_steps_to_call_again()[:_MAX_STORED_STEPS]
        earlier = self._failures - failures_given_back(self._message)
        counts = (self._count_failures_before(step) for step in steps)
        kept = max((earlier if n is None else min(n, earlier) for n in counts), default=earlier + 1)
        return FailedAttempt(self._failures + 1, steps, earlier + 1, kept)

    def _build_request(self, step: str) -> GiveBackFailures | None:
        if not self._may_give_back or (kept := self._count_failures_before(step)) is None:
            return None
        if (total := self._failures - kept) <= self._stored_total:
            return None
        return GiveBackFailures(self._message.queue, *self._message.lease, step, total)

    def _count_failures_before(self, step: str) -> int | None:
        """Returns how many counted failures came before those that the step has had in a row, or
        None if the step has not caused the job's latest failure."""
        latest = self._errors.failed_attempt
        if latest and latest.number == self._failures:
            return latest.kept if step in latest.steps else None
        newest = self._records.newest_step
        if step != self._first_called or (newest and newest not in self._completed):
            return None
        if not latest or latest.number > self._failures:
            return 0
        has_recovered = any(each == step or each in self._completed for each in latest.steps)
        return latest.kept if has_recovered else latest.counted

    def _raise_total(self, total: int) -> None:
        claim = claim_of(self._message)
        claim.failures_given_back = max(claim.failures_given_back, total)
