"""Schedules the maintenance passes, such as expiring leases or deleting old rows.

A *pass* is a generator of operations, each of which is one transaction. Every pass runs at a fixed
interval (`MaintenancePass.interval_ms`). Some passes do work that becomes due at a known time, such as the expiry
of a lease. Such a pass *has deadlines*: `MaintenancePass.due_kind` names its kind of work, and `MaintenanceDueTimes` knows
when that work is next due. The pass also runs at that time, so its interval is only a fallback.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from time import monotonic
from typing import Any, Final

from mqlite.clock import Clock
from mqlite.engine.steps import MaintenancePass, Operation
from mqlite.errors import Canceled
from mqlite.observation.maintenance import MaintenanceMeter
from mqlite.runtime.interrupts import InterruptibleEvent
from mqlite.runtime.lazy_imports import import_lazy_modules
from mqlite.runtime.locks import new_rlock
from mqlite.runtime.threads import new_daemon_thread
from mqlite.stores.deadlines import NEVER, UNKNOWN_DEADLINE, MaintenanceDueTimes
from mqlite.stores.plan_driver import StopRequest, run_plan

OperationRunner = Callable[[Operation[Any]], Any]

_MIN_GAP_S: Final = 0.005
"""The minimum pause between two runs of a pass. Without it, a pass that leaves due work undone
would run in a tight loop."""
_EARLY_FRACTION: Final = 0.95
"""A pass may run after this fraction of its interval, so that passes with equal intervals share one
wake-up of the thread."""
_CALLER_LIMIT_S: Final = 1.0
"""How long `run_due` may keep starting operations on an application's thread."""
_LONG_PASS_S: Final = 0.05
"""After this time a pass counts as long, and lets urgent passes run between its operations."""
_RETRY_MS: Final = 1000
"""The pause before a failed pass with deadlines runs again."""
_DEFERRED_MS: Final = 100
"""The extra delay for due work while another process has priority: see `Maintenance.other_process_has_priority`."""
_DEFERRED_INTERVAL_FACTOR: Final = 5
"""While another process has priority, intervals above `_URGENT_MS` are multiplied by this."""
_URGENT_MS: Final = 1000
"""A pass is *urgent* if it has deadlines, or runs at least this often. Urgent passes may run
between the operations of a long pass."""


class Maintenance:
    """Runs the passes of one store in order. A failed pass is reported and retried at its next
    interval, or within a second if its work has deadlines."""

    def __init__(
        self,
        passes: Sequence[MaintenancePass],
        run: OperationRunner,
        clock: Clock,
        deadlines: MaintenanceDueTimes,
        meter: MaintenanceMeter,
    ) -> None:
        self._passes = passes
        self._run_operation = run
        self._clock = clock
        self._deadlines = deadlines
        self._meter = meter
        self._stop = StopRequest(InterruptibleEvent())
        """The request to stop the thread. Its event is also set to wake the thread for new work."""
        self._run_lock = new_rlock()
        self._thread: threading.Thread | None = None
        # A deadline is unknown until its pass has run, so passes with deadlines run immediately.
        self._last_ended_at = {
            pass_.name: float("-inf") if pass_.due_kind else monotonic() for pass_ in passes
        }
        """When (monotonic) each pass last ended. Minus infinity makes a pass due immediately."""
        self._requested: set[str] = set()
        self.runs_at_intervals = True
        """If false, a pass runs only when its work is known to be due."""
        self.other_process_has_priority: Callable[[], bool] = lambda: False
        """Returns whether another process, such as a broker on the same file, has priority for
        maintenance. This process then delays its passes, so that the other one usually does the
        work."""
        meter.register_tasks([pass_.name for pass_ in passes])

    def mark_enabled_in_metrics(self) -> None:
        """Marks the passes as enabled in the metrics."""
        self._meter.enable([pass_.name for pass_ in self._passes])

    def start(self) -> None:
        """Starts the thread that runs the passes."""
        import_lazy_modules()
        self.mark_enabled_in_metrics()
        self._deadlines.on_deadline_moved_earlier = self._stop.event.set
        self._thread = new_daemon_thread(self._loop, "mqlite-maintenance")
        self._thread.start()

    def run_all(self) -> None:
        """Runs every pass once, in order."""
        for pass_ in self._passes:
            self._run(pass_)

    def run_due(self, run: OperationRunner | None = None) -> None:
        """Runs the passes whose deadlines may have passed, on the calling thread.

        This is for a process without the maintenance thread. Work that remains after
        `_CALLER_LIMIT_S` is left for the next call. `run` replaces the store's function for running
        an operation.
        """
        deadline = monotonic() + _CALLER_LIMIT_S

        def run_before_deadline(operation: Operation[Any]) -> Any:
            if monotonic() >= deadline:
                raise Canceled("a caller waits")
            return (run or self._run_operation)(operation)

        for pass_ in self._passes:
            if (
                pass_.due_kind is not None
                and self._deadlines.earliest(pass_.due_kind) <= self._clock.now()
            ):
                self._run(pass_, run=run_before_deadline)

    def request_pass(self, name: str) -> None:
        """Schedules the named pass to run soon. Thread-safe."""
        self._requested.add(name)
        self._stop.event.set()

    def stop(self) -> None:
        """Stops the thread after its current operation, and waits for it."""
        self._stop.request()
        if self._thread is not None:
            self._thread.join()

    def _loop(self) -> None:
        urgent = [
            pass_ for pass_ in self._passes if pass_.due_kind or pass_.interval_ms <= _URGENT_MS
        ]
        while not self._stop.requested:
            for pass_ in self._passes:
                if self._ms_until_next_run(pass_) <= 0 and not self._stop.requested:
                    self._run(pass_, urgent)
            self._stop.event.clear()
            wait_ms = min((self._ms_until_next_run(pass_) for pass_ in self._passes), default=NEVER)
            if wait_ms > 0 and not self._stop.requested:
                self._clock.wait(min(self._clock.now() + wait_ms, NEVER), self._stop.event)

    def _ms_until_next_run(self, pass_: MaintenancePass) -> int:
        """Returns the milliseconds until the pass should next run. Zero or less means now."""
        since_last_s = monotonic() - self._last_ended_at[pass_.name]
        defers = self.other_process_has_priority()
        every_ms = pass_.interval_ms * (
            _DEFERRED_INTERVAL_FACTOR if defers and pass_.interval_ms > _URGENT_MS else 1
        )
        # Without `runs_at_intervals`, the interval never ends. The exception is a pass with deadlines that
        # has never run (`since_last_s` is infinite): it must run once to find its next deadline.
        if not self.runs_at_intervals and since_last_s != float("inf"):
            every_ms = NEVER
        if since_last_s >= every_ms * _EARLY_FRACTION / 1000 or pass_.name in self._requested:
            return 0
        interval_left_ms = int(every_ms - since_last_s * 1000) + 1
        if pass_.due_kind is None:
            return interval_left_ms
        earliest = self._deadlines.earliest(pass_.due_kind)
        if earliest == UNKNOWN_DEADLINE:  # the pass has failed, so its work may be overdue
            return min(interval_left_ms, int(_RETRY_MS - since_last_s * 1000))
        # Run at the work's deadline, but leave `_MIN_GAP_S` after the last run. If the interval
        # ends before that, run then.
        gap_left_ms = int((_MIN_GAP_S - since_last_s) * 1000)
        return min(
            interval_left_ms,
            max(earliest + (_DEFERRED_MS if defers else 0) - self._clock.now(), gap_left_ms),
        )

    def _run(
        self,
        pass_: MaintenancePass,
        urgent: Sequence[MaintenancePass] = (),
        run: OperationRunner | None = None,
    ) -> None:
        """Runs one pass. Once it has taken `_LONG_PASS_S`, any `urgent` pass that becomes due runs
        between its operations. `run` replaces the store's function for running an operation."""
        self._requested.discard(pass_.name)
        others = [other for other in urgent if other is not pass_]
        long_after = monotonic() + _LONG_PASS_S

        def run_operation(operation: Operation[Any]) -> Any:
            if monotonic() >= long_after:
                for other in others:
                    if self._ms_until_next_run(other) <= 0 and not self._stop.requested:
                        self._run(other, others)
            return (run or self._run_operation)(operation)

        # A pass with deadlines also reports its next one, which `refreshing` records.
        refreshing = (
            nullcontext() if pass_.due_kind is None else self._deadlines.refreshing(pass_.due_kind)
        )
        # The meter times the pass. It also logs and suppresses the pass's error.
        with self._run_lock, self._meter.measure_pass(pass_.name) as measured:
            try:
                with refreshing:
                    run_plan(
                        pass_.start(),
                        measured.with_error_recording(run_operation),
                        self._clock,
                        self._stop,
                    )
            finally:
                self._last_ended_at[pass_.name] = monotonic()
