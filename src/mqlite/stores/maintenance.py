"""Schedules the maintenance passes, such as expiring leases or deleting old rows.

A pass runs when its work becomes due, and also at a fixed interval as a fallback.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from time import monotonic
from typing import Any, Final

from mqlite.clock import Clock
from mqlite.engine.steps import Operation, Pass
from mqlite.errors import Canceled
from mqlite.observation.maintenance import MaintenanceMeter
from mqlite.runtime.interrupts import InterruptibleEvent
from mqlite.runtime.lazy_imports import import_deferred
from mqlite.runtime.threads import daemon
from mqlite.stores.deadlines import NEVER, UNKNOWN, Deadlines
from mqlite.stores.plan_driver import Stop, drive

PassRunner = Callable[[Operation[Any]], Any]

_MIN_GAP_S: Final = 0.005
"""The minimum pause between two runs of a pass, so that one that leaves due work does not spin."""
_EARLY: Final = 0.95
"""A pass may run after this fraction of its period, so that passes of equal period share a
wake-up."""
_CALLER_S: Final = 1.0
"""The longest time that a caller's thread spends on maintenance."""
_LONG_S: Final = 0.05
"""After this time a pass counts as long, and lets urgent passes run between its operations."""
_RETRY_MS: Final = 1000
_DEFERRED_MS: Final = 100
"""The extra delay for due work while another process has priority."""
_DEFERRED_CADENCE: Final = 5
"""The factor by which slow periodic passes are stretched in that case."""
_URGENT_MS: Final = 1000
"""A pass that runs at least this often, like the checkpoint, may interrupt a long pass."""


class Maintenance:
    """Runs the passes of one store in order. A failed pass is reported and retried at its next
    interval, or within a second if its work has deadlines."""

    def __init__(
        self,
        passes: Sequence[Pass],
        run: PassRunner,
        clock: Clock,
        deadlines: Deadlines,
        meter: MaintenanceMeter,
    ) -> None:
        self._passes = passes
        self._run_operation = run
        self._clock = clock
        self._deadlines = deadlines
        self._meter = meter
        self._stop = Stop(InterruptibleEvent())
        self._run_lock = threading.RLock()
        self._thread: threading.Thread | None = None
        # A deadline is unknown until its pass has run, so passes with deadlines run immediately.
        self._ran = {each.name: float("-inf") if each.due else monotonic() for each in passes}
        """When (monotonic) each pass last ended."""
        self._requested: set[str] = set()
        self.periodic = True
        """If false, a pass runs only when its work is known to be due."""
        self.defers: Callable[[], bool] = lambda: False
        """Returns whether another process has priority. Passes are then delayed, so that the other
        process usually does the work."""
        meter.declare([each.name for each in passes])

    def enable(self) -> None:
        """Marks the passes as enabled in the metrics."""
        self._meter.enable([each.name for each in self._passes])

    def start(self) -> None:
        """Starts the thread that runs the passes."""
        import_deferred()
        self.enable()
        self._deadlines.on_sooner = self._stop.event.set
        self._thread = daemon(self._loop, "mqlite-maintenance")
        self._thread.start()

    def run_all(self) -> None:
        """Runs every pass once, in order."""
        for each in self._passes:
            self._run(each)

    def run_due(self, run: PassRunner | None = None) -> None:
        """Runs the passes that may be due, on a caller's thread in a process without the
        maintenance thread. Work that takes more than a second is left for the next call."""
        until = monotonic() + _CALLER_S

        def run_in_time(operation: Operation[Any]) -> Any:
            if monotonic() >= until:
                raise Canceled("a caller waits")
            return (run or self._run_operation)(operation)

        for each in self._passes:
            if each.due is not None and self._deadlines.earliest(each.due) <= self._clock.now():
                self._run(each, run=run_in_time)

    def request(self, name: str) -> None:
        """Schedules the named pass to run soon. Thread-safe."""
        self._requested.add(name)
        self._stop.event.set()

    def stop(self) -> None:
        """Stops the thread after its current operation, and waits for it."""
        self._stop.request()
        if self._thread is not None:
            self._thread.join()

    def _loop(self) -> None:
        urgent = [each for each in self._passes if each.due or each.every_ms <= _URGENT_MS]
        while not self._stop.requested:
            for each in self._passes:
                if self._wait_ms(each) <= 0 and not self._stop.requested:
                    self._run(each, urgent)
            self._stop.event.clear()
            wait_ms = min((self._wait_ms(each) for each in self._passes), default=NEVER)
            if wait_ms > 0 and not self._stop.requested:
                self._clock.wait(min(self._clock.now() + wait_ms, NEVER), self._stop.event)

    def _wait_ms(self, each: Pass) -> int:
        """Returns the time until the pass should next run."""
        since = monotonic() - self._ran[each.name]
        defers = self.defers()
        every_ms = each.every_ms * (
            _DEFERRED_CADENCE if defers and each.every_ms > _URGENT_MS else 1
        )
        if not self.periodic and since != float("inf"):
            every_ms = NEVER
        if since >= every_ms * _EARLY / 1000 or each.name in self._requested:
            return 0
        cadence = int(every_ms - since * 1000) + 1
        if each.due is None:
            return cadence
        earliest = self._deadlines.earliest(each.due)
        if earliest == UNKNOWN:  # the pass has failed, so its work may be overdue
            return min(cadence, int(_RETRY_MS - since * 1000))
        gap = int((_MIN_GAP_S - since) * 1000)
        return min(cadence, max(earliest + _DEFERRED_MS * defers - self._clock.now(), gap))

    def _run(self, each: Pass, urgent: Sequence[Pass] = (), run: PassRunner | None = None) -> None:
        """Run a pass. If it takes long, the `urgent` ones that fall due run between its operations."""
        self._requested.discard(each.name)
        others = [other for other in urgent if other is not each]
        long_from = monotonic() + _LONG_S

        def run_operation(operation: Operation[Any]) -> Any:
            if monotonic() >= long_from:
                for other in others:
                    if self._wait_ms(other) <= 0 and not self._stop.requested:
                        self._run(other, others)
            return (run or self._run_operation)(operation)

        refreshing = nullcontext() if each.due is None else self._deadlines.refreshing(each.due)
        with self._run_lock, self._meter.run(each.name) as measured:
            try:
                with refreshing:
                    drive(each.start(), measured.watched(run_operation), self._clock, self._stop)
            finally:
                self._ran[each.name] = monotonic()
