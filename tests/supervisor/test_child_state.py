"""Seeded event sequences for a child's states, with a manual clock and no processes."""

import random

import pytest

import mqlite
from mqlite.supervisor import child_state
from mqlite.supervisor.child_state import ChildLife, ChildState

CHECK_MS = 25


def random_event(child, rng, now):
    match rng.choice(
        [
            "greet",
            "greet",
            "respond",
            "stall",
            "retire",
            "deadline",
            "memory",
            "spare",
            "disconnect",
        ]
    ):
        case "greet" | "respond" | "stall" as event:
            getattr(child, event)(now)
        case "retire" if rng.random() < 0.5:
            child.retire()
        case "deadline" if rng.random() < 0.3:
            child.kill_by(now + rng.randrange(5000), "a handler has not stopped")
            child.note_overdue(True, may_spare=True)
        case "memory" if rng.random() < 0.3:
            child.exceed_memory(now, 300, rng.choice([50, 150, 300]), 100, 2000)
        case "spare":
            child.note_overdue(False, may_spare=True)
        case "disconnect" if rng.random() < 0.2:
            child.connected = False


@pytest.mark.parametrize("seed", range(5))
def test_a_child_is_ended_once_and_only_for_a_reason(seed):
    rng, reached = random.Random(seed), set()
    for _ in range(500):
        clock = mqlite.ManualClock()
        child, orders, busy = ChildLife(0), [], False
        for _ in range(15):
            before, was_retired = child.state, child.retired
            clock.advance(rng.choice([0, CHECK_MS, 4000]))
            random_event(child, rng, now := clock.elapsed())
            reached.add((before, before := child.state))
            busy = (child.available or busy) and rng.random() < 0.7
            order = child.next_order(now, running=busy, needed=busy)
            orders += [order] if order else []
            reached.add((before, child.state))
            assert child.retired or not was_retired
            assert not (child.available and (orders or child.ready_at is None))
            assert not (order == "exit" and busy)
            assert order != "kill" or (child.killed_for and now >= child.kill_at)
            assert child.killed or now < child.kill_at
        assert orders in ([], ["exit"], ["kill"], ["exit", "kill"])

        # Whatever happened before, a child that no longer works or responds does not stay.
        must_end = child.retired or child.state is ChildState.STALLED or not child.connected
        for _ in range(2):
            child.next_order(clock.elapsed(), running=False, needed=False)
            clock.advance(max(child_state.EXIT_MS, child_state.UNRESPONSIVE_MS) + 1)
        child.next_order(clock.elapsed(), running=False, needed=False)
        assert child.killed == must_end
    assert reached >= {(old, new) for (old, _), new in child_state.TRANSITIONS.items()}


def test_neighbors_are_spared_if_an_overdue_handler_stops_after_all():
    child = ChildLife(0)
    child.greet(0)
    child.kill_by(30_000, "a handler has not stopped")
    child.note_overdue(True, may_spare=True)
    child.note_overdue(False, may_spare=True)
    assert child.next_order(60_000, running=True, needed=True) is None
    assert child.next_order(61_000, running=False, needed=False) == "exit"
