"""Messages are prefetched for fast handlers, and released when the handlers slow down."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import mqlite
from contract.ways import World
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.dispatcher.settling import Settler
from mqlite.receiver.dispatcher.watchdog import PREFETCH_WAIT_MS
from mqlite.receiver.outcomes import Release
from receiver.driving import Driven, Gate
from support.patience import eventually

QUICK = 30


def slow_after(number: int, gate: Gate, seen: list[str]) -> Any:
    """A handler that is quick for so many messages, and waits at the gate with the next."""

    async def handle(message: Any) -> None:
        seen.append(message.text)
        if len(seen) == number + 1:
            await gate.passed()

    return handle


@pytest.mark.parametrize("mode", ["standard", "strict_fifo"])
def test_messages_prefetched_behind_a_slow_handler_are_released_uncounted(
    world: World, mode: str
) -> None:
    gate, seen = Gate(), list[str]()
    world.mq.create_queue("q", ordering_mode=mode)
    texts = [str(number) for number in range(2 * QUICK)]
    world.mq.send_batch("q", texts)
    driven = Driven(world, slow_after(QUICK, gate, seen))
    gate.until_waiting()
    assert driven.receiver.running == 1
    if mode == "standard":
        eventually(lambda: world.mq.stats("q").locked > 1)
    eventually(lambda: driven.counts.completed == QUICK)
    world.clock.advance(PREFETCH_WAIT_MS)
    eventually(lambda: world.mq.stats("q").active == QUICK - 1)
    assert not any(message.delivery_count for message in world.mq.peek("q", state="active"))
    gate.open()
    eventually(lambda: driven.counts.completed == 2 * QUICK)
    assert driven.stop() is True
    assert seen == texts
    assert driven.reports == []


def test_prefetched_messages_are_released_immediately_on_stop(world: World) -> None:
    gate, seen = Gate(), list[str]()
    world.mq.create_queue("q")
    world.mq.send_batch("q", ["work"] * 2 * QUICK)
    driven = Driven(world, slow_after(QUICK, gate, seen))
    gate.until_waiting()
    eventually(lambda: world.mq.stats("q").locked > 1)
    driven.receiver.stop()
    eventually(lambda: world.mq.stats("q").active == QUICK - 1)
    gate.open()
    assert driven.result() is True
    assert len(seen) == driven.counts.completed == QUICK + 1
    assert {message.delivery_count for message in world.mq.peek("q")} == {0}


@pytest.mark.parametrize("way", ["sync"])
def test_nothing_is_fetched_ahead_with_prefetch_0(world: World) -> None:
    gate, seen = Gate(), list[str]()
    world.mq.create_queue("q")
    world.mq.send_batch("q", ["work"] * 2 * QUICK)
    driven = Driven(world, slow_after(QUICK, gate, seen), prefetch=0)
    gate.until_waiting()
    eventually(lambda: driven.counts.completed == QUICK)
    assert world.mq.stats("q").active == QUICK - 1


FATAL = """
import os, sys, mqlite

def handle(message):
    if message.text == "fatal":
        os._exit(1)
    if message.text == "last":
        receiver.stop()

with mqlite.open(sys.argv[1]) as mq:
    receiver = mq.receiver("q")
    receiver.run(handle)
"""


@pytest.mark.slow
def test_a_message_that_kills_its_process_takes_no_others_with_it(tmp_path: Path) -> None:
    path = tmp_path / "mq.db"
    texts = ["work"] * 100
    texts[60] = "fatal"
    with mqlite.open(path) as mq:
        mq.create_queue("q", max_delivery_count=3)
        mq.send_batch("q", [*texts, "last"])
    command = [sys.executable, "-c", FATAL, str(path)]
    assert [subprocess.run(command, check=False).returncode for _ in range(4)] == [1, 1, 1, 0]
    with mqlite.open(path) as mq:
        assert [message.text for message in mq.peek("q", max_messages=10)] == ["fatal"]
        assert mq.stats("q").dead_lettered == 1


@pytest.mark.parametrize("way", ["sync"])
@pytest.mark.parametrize("handler_ms", [0, 20])
def test_slow_claims_do_not_shrink_the_next_ones(world: World, monkeypatch, handler_ms) -> None:
    sizes, seen, assign = [], [], InFlight.assign_slots

    def assign_after_delay(inflight, reservation, batches):
        if batches:
            sizes.append(len(batches))
            if not reservation.lane.slots_in_use > reservation.slots:  # The handler is idle.
                world.clock.advance_while_busy(60)
            for batch in batches:
                batch.claimed_at = world.clock.elapsed()
        assign(inflight, reservation, batches)

    async def handle(message: Any) -> None:
        world.clock.advance_while_busy(handler_ms)
        seen.append(message.text)

    monkeypatch.setattr(InFlight, "assign_slots", assign_after_delay)
    world.mq.create_queue("q")
    world.mq.send_batch("q", ["work"] * 200)
    driven = Driven(world, handle)
    eventually(lambda: len(seen) == 200)
    driven.stop()
    assert len(sizes) <= (100 if handler_ms else 30)


@pytest.mark.parametrize("way", ["sync"])
def test_no_claim_overtakes_released_messages(world: World, monkeypatch) -> None:
    gate, seen, may_release = Gate(), list[str](), threading.Event()
    schedule = Settler.schedule_settlement
    delayed: list[Any] = []

    def delay_releases(settler, claims):
        if claims and isinstance(claims[0].outcome, Release) and not may_release.is_set():
            delayed.append(partial(schedule, settler, claims))
        else:
            schedule(settler, claims)

    monkeypatch.setattr(Settler, "schedule_settlement", delay_releases)
    world.mq.create_queue("q")
    texts = [str(number) for number in range(4 * QUICK)]
    world.mq.send_batch("q", texts)
    driven = Driven(world, slow_after(QUICK, gate, seen))
    gate.until_waiting()
    eventually(lambda: world.mq.stats("q").locked > 1 and driven.counts.completed == QUICK)
    world.clock.advance(PREFETCH_WAIT_MS)
    eventually(lambda: delayed)
    gate.open()
    eventually(lambda: driven.counts.completed > QUICK)
    may_release.set()
    for release in delayed:
        release()
    eventually(lambda: len(seen) == len(texts))
    driven.stop()
    assert seen == texts


@pytest.mark.parametrize("way", ["sync"])
def test_a_groups_next_job_is_requested_only_after_the_settlement(
    world: World, monkeypatch
) -> None:
    early, seen, inflights, reserve = [], [], [], InFlight.reserve_slots
    schedule = Settler.schedule_settlement

    def note_request(inflight):
        inflights.append(inflight)
        if reservation := reserve(inflight):
            early.append(bool(reservation.lane.unsettled_count))
        return reservation

    monkeypatch.setattr(InFlight, "reserve_slots", note_request)
    monkeypatch.setattr(
        Settler, "schedule_settlement", lambda *call: time.sleep(0.005) or schedule(*call)
    )
    world.mq.create_queue("q")
    world.mq.enqueue_batch(mqlite.job("q", str(number), group_id="one") for number in range(40))

    async def handle(message: Any) -> None:
        # At a distance, the previous settlement's notification arrives only now.
        inflights[0].mark_queues_ready(["q"])
        await asyncio.sleep(0.005)
        seen.append(int(message.text))

    driven = Driven(world, handle, prefetch=0)
    eventually(lambda: len(seen) == 40)
    driven.stop()
    assert seen == [*range(40)]
    assert sum(early) < 20
