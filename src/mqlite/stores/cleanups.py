"""Shares the cleanups of a database between its processes.

A process reads a cleanup's record when it expects the cleanup to be due. If so, the process claims
the cleanup, runs it, and records the end. It renews the claim meanwhile, so another process takes
over only if this one dies.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any, Final, TypeVar

from mqlite.clock import Clock
from mqlite.engine.maintenance import cleanup_records
from mqlite.engine.operations import MaintenancePass, Operation
from mqlite.errors import Canceled, MqliteError, SchemaMismatch, Unavailable

T = TypeVar("T")
PlanRunner = Callable[[Callable[[], None]], None]
"""Runs a cleanup's plan, and calls its argument before each operation."""

EARLY_FRACTION: Final = 0.95
"""A pass may run slightly early, after this fraction of its interval. The thread can then run
passes with equal intervals together, instead of waking up for each."""
_FREQUENT_MS: Final = 60_000
_RENEW_AFTER_S: Final = 2.0
_UNRECORDABLE_REASONS: Final = ("disk_full", "read_only", "database_gone")
"""These errors may concern only the record. A full disk, above all, still needs its cleanup."""


class _ClaimedElsewhere(Exception):
    """Another process has claimed the cleanup first."""


class SharedCleanup:
    """One process's part in one cleanup. A run that takes less than `quick_s` may go unrecorded."""

    def __init__(
        self,
        pass_: MaintenancePass,
        run: Callable[[Operation[Any]], Any],
        clock: Clock,
        quick_s: float,
    ) -> None:
        self.next_check_ms = min(pass_.interval_ms, _FREQUENT_MS)
        """How long to wait after the previous call of `run_if_due`."""
        self.is_claimed_elsewhere = False
        """Whether that call found the cleanup due, and claimed by another process."""
        self._name = f"{pass_.name} {pass_.settings}".rstrip()
        self._interval_ms = pass_.interval_ms
        self._run = run
        self._clock = clock
        self._quick_s = quick_s
        self._record = cleanup_records.CleanupRecord()
        self._has_claim = False
        self._claim_at = inf
        """The monotonic time at which the current run must take or renew its claim."""

    def run_now(self, run_plan: PlanRunner) -> None:
        """Runs the cleanup, whatever other processes do or have done."""
        started = monotonic()
        run_plan(lambda: None)
        self.next_check_ms = self._interval_ms
        if monotonic() - started >= self._quick_s:
            with suppress(MqliteError):
                self._run(cleanup_records.finish_cleanup(self._name))

    def run_if_due(self, run_plan: PlanRunner) -> None:
        """Runs the cleanup if it is due, and no other process is running it."""
        self.is_claimed_elsewhere = False
        self.next_check_ms = min(self._interval_ms, _FREQUENT_MS)
        nothing = cleanup_records.CleanupRecord()
        self._record = self._run_on_record(cleanup_records.read_cleanup(self._name), nothing)
        now = self._clock.now()
        if (age_ms := self._record.age_ms(now)) < self._interval_ms * EARLY_FRACTION:
            self.next_check_ms = self._interval_ms - age_ms
        elif self._record.is_claimed(now) or not self._try_run(run_plan):
            self.next_check_ms = cleanup_records.CLAIM_MS
            self.is_claimed_elsewhere = True

    def _try_run(self, run_plan: PlanRunner) -> bool:
        """Returns False if another process gets the claim."""
        self._has_claim = False
        self._claim_at = monotonic() + (self._quick_s if self._interval_ms <= _FREQUENT_MS else 0)
        try:
            run_plan(self._keep_claim)
        except _ClaimedElsewhere:
            return False
        except Canceled:  # This process is closing, so the next one need not wait for the claim.
            if self._has_claim:
                with suppress(MqliteError):
                    self._run(cleanup_records.claim_cleanup(self._name, self._record, 0))
            raise
        if self._has_claim:
            self._run_on_record(cleanup_records.finish_cleanup(self._name), None)
        return True

    def _keep_claim(self) -> None:
        if monotonic() < self._claim_at:
            return
        claim = cleanup_records.claim_cleanup(self._name, self._record)
        claimed = self._run_on_record(claim, self._record)
        # A process that has lost its claim continues, because it is ahead of its successor.
        if claimed is None and not self._has_claim:
            raise _ClaimedElsewhere
        self._has_claim = True
        self.next_check_ms = self._interval_ms  # even if the run fails, because it may be long
        self._claim_at = (
            monotonic() + _RENEW_AFTER_S if claimed and claimed != self._record else inf
        )
        self._record = claimed or self._record

    def _run_on_record(self, operation: Operation[T], fallback: T) -> T:
        """Returns `fallback` if the database cannot keep records. The process then runs the cleanup
        at its own interval."""
        try:
            result: T = self._run(operation)
        except SchemaMismatch:  # the table is missing
            return fallback
        except Unavailable as error:
            if error.reason not in _UNRECORDABLE_REASONS:
                raise
            return fallback
        return result
