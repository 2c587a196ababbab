"""Due work resumes soon after an outage, on every store."""

from __future__ import annotations

import logging

import pytest

from mqlite.clock import SystemClock
from mqlite.engine.steps import Pass
from mqlite.errors import Unavailable
from mqlite.observation.maintenance import MaintenanceMeter
from mqlite.observation.reporting import FailureLog
from mqlite.stores.deadlines import NEVER, Deadlines
from mqlite.stores.maintenance import Maintenance
from patience import eventually


@pytest.mark.slow
def test_a_failed_pass_is_retried_long_before_its_period_ends():
    failures = [Unavailable("down", reason="storage")]

    def plan():
        if failures:
            raise failures.pop()
        yield from ()

    clock, deadlines = SystemClock(), Deadlines()
    meter = MaintenanceMeter(clock.now, FailureLog(logging.getLogger("test")))
    maintenance = Maintenance(
        [Pass("pass", 3_600_000, plan, "run")], print, clock, deadlines, meter
    )
    maintenance.start()
    eventually(lambda: deadlines.earliest("run") == NEVER)
    maintenance.stop()
    assert not failures
