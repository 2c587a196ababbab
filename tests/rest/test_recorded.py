"""Every recorded scenario of BlockQueue's server, replayed against `/v1`."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import urlsplit

import pytest

import mqlite
from mqlite.broker.serve import serving
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from recordings import read, replay

from .conftest import STORES, located

SCENARIOS = read("blockqueue_http.jsonl")
SLOW = "cron/fires"  # these sleep until the next minute


@pytest.mark.slow
@pytest.mark.parametrize("area", sorted({each["name"].partition("/")[0] for each in SCENARIOS}))
def test_responses_match_the_recordings(area: str, open_url: str) -> None:
    pending = {
        each["name"]: each
        for each in SCENARIOS
        if each["name"].startswith(f"{area}/") and not each["name"].startswith(SLOW)
    }
    # The recordings have short leases and bounds in real time, which a busy machine can miss. So a
    # conversation that differs is repeated alone.
    for threads in (replay.PARALLEL, 1, 1):
        with ThreadPoolExecutor(threads) as pool:
            found = pool.map(
                lambda each: replay.replay(each, urlsplit(open_url), {}), pending.values()
            )
        differences = {name: text for name, text in zip(pending, found, strict=True) if text}
        pending = {name: pending[name] for name in differences}
    assert differences == {}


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
    [each for each in SCENARIOS if each["name"].startswith(SLOW)],
    ids=lambda scenario: scenario["name"],
)
@pytest.mark.parametrize("store", STORES)
def test_scheduled_scenarios_match_the_recordings(
    scenario: dict[str, Any], store: str, monkeypatch
) -> None:
    clock = ManualClock()
    with mqlite.open(located(store), clock=clock) as mq, serving(mq, tokens="off") as url:
        monkeypatch.setattr(replay, "time", MovedTime(clock, mq))
        assert replay.replay(scenario, urlsplit(url), {}) is None
