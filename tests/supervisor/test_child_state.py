"""Seeded event sequences for a child's states, with a manual clock and no processes."""

import random

import pytest

import mqlite
from mqlite.supervisor import child_state
from mqlite.supervisor.child_state import ChildLifecycle, ChildState

CHECK_MS = 25


def random_event(child, rng, now):
    match rng.choice(
        [
            "mark_ready",
            "mark_ready",
            "record_sign_of_life",
            "record_stall",
            "retire",
            "deadline",
            "memory",
            "spare",
            "disconnect",
        ]
    ):
        case "mark_ready" | "record_sign_of_life" | "record_stall" as event:
            getattr(child, event)(now)
        case "retire" if rng.random() < 0.5:
            child.retire()
        case "deadline" if rng.random() < 0.3:
            child.schedule_kill(now + rng.randrange(5000), "a handler has not stopped")
            child.record_overdue_or_cancel_kill(True, may_cancel_kill=True)
        case "memory" if rng.random() < 0.3:
            child.schedule_kill_if_over_memory(now, 300, rng.choice([50, 150, 300]), 100, 2000)
        case "spare":
            child.record_overdue_or_cancel_kill(False, may_cancel_kill=True)
        case "disconnect" if rng.random() < 0.2:
            child.connected = False


@pytest.mark.parametrize("seed", range(5))
def test_a_child_is_ended_once_and_only_for_a_reason(seed):
    rng, reached = random.Random(seed), set()
    for _ in range(500):
        clock = mqlite.ManualClock()
        child, orders, busy = ChildLifecycle(0), [], False
        for _ in range(15):
            before, was_retired = child.state, child.retired
            clock.advance(rng.choice([0, CHECK_MS, 4000]))
            random_event(child, rng, now := clock.elapsed())
            reached.add((before, before := child.state))
            busy = (child.available or busy) and rng.random() < 0.7
            order = child.next_action(now, is_running_handler=busy, has_pending_work=busy)
            orders += [order] if order else []
            reached.add((before, child.state))
            assert child.retired or not was_retired
            assert not (child.available and (orders or child.ready_at is None))
            assert not (order == "exit" and busy)
            assert order != "kill" or (child.kill_reason and now >= child.kill_at)
            assert child.killed or now < child.kill_at
        assert orders in ([], ["exit"], ["kill"], ["exit", "kill"])

        # Whatever happened before, a child that no longer works or responds does not stay.
        must_end = child.retired or child.state is ChildState.STALLED or not child.connected
        for _ in range(2):
            child.next_action(clock.elapsed(), is_running_handler=False, has_pending_work=False)
            clock.advance(max(child_state.EXIT_GRACE_MS, child_state.UNRESPONSIVE_MS) + 1)
        child.next_action(clock.elapsed(), is_running_handler=False, has_pending_work=False)
        assert child.killed == must_end
    assert reached >= {(old, new) for (old, _), new in child_state.TRANSITIONS.items()}


def test_neighbors_are_spared_if_an_overdue_handler_stops_after_all():
    child = ChildLifecycle(0)
    child.mark_ready(0)
    child.schedule_kill(30_000, "a handler has not stopped")
    child.record_overdue_or_cancel_kill(True, may_cancel_kill=True)
    child.record_overdue_or_cancel_kill(False, may_cancel_kill=True)
    assert child.next_action(60_000, is_running_handler=True, has_pending_work=True) is None
    assert child.next_action(61_000, is_running_handler=False, has_pending_work=False) == "exit"
