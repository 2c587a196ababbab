"""Every recorded scenario of BlockQueue's server, replayed against `/v1`."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from types import ModuleType
from typing import Any
from urllib.parse import urlsplit

import pytest

import mqlite
from mqlite.broker.serve import serving
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded

from . import recorded
from .conftest import STORES, located

SCENARIOS = recorded.scenarios()
SLOW = "cron/fires"  # these sleep until the next minute

pytestmark = pytest.mark.skipif(
    not SCENARIOS, reason=f"the recorded scenarios are not at {recorded.FILE}"
)


@pytest.fixture(scope="module")
def program() -> ModuleType:
    return recorded.runner("recorded_scenarios")


@pytest.mark.parametrize("area", SCENARIOS)
def test_responses_match_the_recordings(area: str, program: ModuleType, open_url: str) -> None:
    asked = [each for each in SCENARIOS[area] if not each["name"].startswith(SLOW)]
    with ThreadPoolExecutor(program.PARALLEL) as pool:
        outcomes = pool.map(lambda each: program.replay(each, urlsplit(open_url), {}), asked)
        found = zip([each["name"] for each in asked], outcomes, strict=True)
        assert {name: problem for name, problem in found if problem} == {}


class MovedTime:
    """Stands for the module `time`: to sleep is to move the clock, by a second at least."""

    def __init__(self, clock: ManualClock, mq: Embedded) -> None:
        self._clock = clock
        self._mq = mq

    def monotonic(self) -> float:
        return self._clock.elapsed() / 1000

    def sleep(self, seconds: float) -> None:
        self._clock.advance(max(1000, int(seconds * 1000)))
        self._mq.maintain()


@pytest.mark.parametrize(
    "scenario",
    [each for each in SCENARIOS.get("cron", ()) if each["name"].startswith(SLOW)],
    ids=lambda scenario: scenario["name"],
)
@pytest.mark.parametrize("store", STORES)
def test_scheduled_scenarios_match_the_recordings(scenario: dict[str, Any], store: str) -> None:
    clock = ManualClock()
    with mqlite.open(located(store), clock=clock) as mq, serving(mq, tokens="off") as url:
        program = recorded.runner("recorded_minutes", time=MovedTime(clock, mq))
        assert program.replay(scenario, urlsplit(url), {}) is None
