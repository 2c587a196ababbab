"""Every recorded scenario of BlockQueue's server, replayed against `/v1`."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest

import mqlite
from mqlite.broker.serve import serving
from mqlite.clock import ManualClock
from recordings import read, replay
from support.patience import eventually

from .conftest import STORES, located

SCENARIOS = read("blockqueue_http.jsonl")
START_MS = 1_798_452_007_000
"""A moment near that of the recordings, whose fixed dates must stay in the past or the future."""


class SkippingClock(ManualClock):
    """Time passes while a long poll waits, unless the scenario has steps for that wait."""

    is_held = False

    async def wait_async(self, until, event):
        if self.is_held:
            return await super().wait_async(until, event)
        while not event.is_set() and self.now() < until:
            await asyncio.to_thread(self.pass_time, min(100, until - self.now()))

    def pass_time(self, ms):
        self.advance(ms)
        self.mq.maintain()


class InjectedTime(replay.RealTime):
    def __init__(self, clock, shortest_sleep_ms):
        self.clock, self.shortest_sleep_ms = clock, shortest_sleep_ms
        clock.is_held = False

    def now(self):
        return self.clock.now() / 1000

    def sleep(self, seconds):
        self.clock.pass_time(max(self.shortest_sleep_ms, int(seconds * 1000)))

    def before_request(self):
        eventually(lambda: not self.clock.mq.core.publish_buffer.pending_messages)
        self.clock.advance(1)

    @contextmanager
    def waiting(self, start):
        self.clock.is_held, asleep = True, self.clock.waiting
        response = start()
        eventually(lambda: self.clock.waiting > asleep or response.done())
        yield response


@pytest.mark.slow
@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("area", sorted({each["name"].partition("/")[0] for each in SCENARIOS}))
def test_responses_match_the_recordings(area, store):
    clock, differences = SkippingClock(START_MS), {}
    with (
        located(store) as database,
        mqlite.open(database, clock=clock) as clock.mq,
        serving(clock.mq, tokens="off") as url,
    ):
        for scenario in SCENARIOS:
            if scenario["name"].startswith(f"{area}/"):
                time = InjectedTime(clock, shortest_sleep_ms=1000 if area == "cron" else 0)
                if difference := replay.replay(scenario, urlsplit(url), {}, time):
                    differences[scenario["name"]] = difference
    assert differences == {}
