"""One dispatcher claims for all processes of a worker in turn."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import mqlite
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.options import PoolSettings, validate_receiver_options
from mqlite.receiver.state import Batch, LaneGroup, QueueLane


def claim_sizes(processes, task_ms):
    """Simulates 1,000 claims from a backlog, each of which takes 3 ms."""
    clock, pool, settings = mqlite.ManualClock(), PoolSettings(), validate_receiver_options("q", {})
    executor = SimpleNamespace(runs_in_dispatcher_process=False)
    groups = [LaneGroup([QueueLane(settings, pool)], pool, executor) for _ in range(processes)]
    inflight = InFlight(groups, clock, lambda: None)
    inflight.on_receive_possible = lambda: None
    sizes = []
    while len(sizes) < 1000:
        reservation = inflight.reserve_slots()
        clock.advance(3)
        now = clock.elapsed()
        inflight.end_batches([b for b in inflight.active_batches() if b.began_at + task_ms <= now])
        if reservation:
            batches = [Batch(reservation.lane, [], now) for _ in range(reservation.slots)]
            for position, batch in enumerate(batches):
                batch.began_at = now + position * task_ms
            inflight.mark_queues_ready(["q"])
            inflight.assign_slots(reservation, batches)
            sizes.append(len(batches))
    return sizes


@pytest.mark.parametrize("processes", [2, 32])
@pytest.mark.costly
def test_only_quick_tasks_are_claimed_in_batches(processes):
    assert min(claim_sizes(processes, task_ms=0)[-100:]) > 50
    assert max(claim_sizes(processes, task_ms=100)) == 1
