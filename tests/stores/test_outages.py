"""Due work resumes soon after an outage, and does not delay a close during one, on every store."""

from __future__ import annotations

import logging
import threading

import pytest

from mqlite.clock import SystemClock
from mqlite.engine.operations import MaintenancePass
from mqlite.errors import Unavailable
from mqlite.observation.maintenance import MaintenanceMeter
from mqlite.observation.reporting import FailureLog
from mqlite.stores.due_times import NEVER, MaintenanceDueTimes
from mqlite.stores.maintenance import Maintenance
from support.patience import PATIENCE_S, eventually


@pytest.mark.slow
def test_a_failed_pass_is_retried_long_before_its_period_ends():
    failures = [Unavailable("down", reason="storage")]

    def plan():
        if failures:
            raise failures.pop()
        yield from ()

    clock, deadlines = SystemClock(), MaintenanceDueTimes()
    meter = MaintenanceMeter(clock.now, FailureLog(logging.getLogger("test")))
    maintenance = Maintenance(
        [MaintenancePass("pass", 3_600_000, plan, "run")], print, clock, deadlines, meter
    )
    maintenance.start()
    eventually(lambda: deadlines.earliest("run") == NEVER)
    maintenance.stop()
    assert not failures


def test_no_pass_starts_after_a_stop():
    """During an outage every pass is overdue, and each could wait seconds for the database."""
    started, waiting = [], threading.Event()

    def plan():
        started.append("pass")
        waiting.set()
        eventually(lambda: maintenance._stop.requested)
        yield from ()

    clock = SystemClock()
    meter = MaintenanceMeter(clock.now, FailureLog(logging.getLogger("test")))
    passes = [MaintenancePass(name, 3_600_000, plan, name) for name in ("run", "expire")]
    maintenance = Maintenance(passes, print, clock, MaintenanceDueTimes(), meter)
    maintenance.start()
    try:
        assert waiting.wait(PATIENCE_S)
    finally:
        maintenance.stop()
    assert started == ["pass"]
