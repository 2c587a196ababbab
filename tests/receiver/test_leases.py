"""Leases are renewed while handlers run, and lost leases are reported."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

from contract.ways import World
from mqlite import Closed, LockLost, NotFound, Reject, Unavailable
from mqlite.receiver.dispatcher import run_loop
from mqlite.types.messages import RenewResult
from receiver.driving import Driven, Gate, advance_with_renewals, call, only
from support.patience import PATIENCE_S, eventually, start

LOCK_MS = 30_000


@pytest.fixture(autouse=True)
def queue(world: World) -> None:
    world.mq.create_queue("q", lock_duration="30s")
    world.mq.send("q", "work")


def locked_until(world: World) -> int:
    return only(world).locked_until_ms


def test_a_lease_is_renewed_well_before_its_end(world: World) -> None:
    async def handle(message: Any) -> None:
        seen.append(message)
        await gate.passed()
        assert not message.lost

    seen: list[Any] = []
    gate = Gate()
    driven = Driven(world, handle)
    gate.until_waiting()
    advance_with_renewals(world, seen[0], steps=9)
    gate.open()
    eventually(lambda: world.mq.stats("q").total == 0)
    driven.stop()
    assert len(seen) == 1
    assert driven.reports == []


def test_leases_are_renewed_in_batches(world: World) -> None:
    async def handle(message: Any) -> None:
        await gate.passed()

    gate = Gate()
    world.mq.send_batch("q", ["work"] * 9)
    driven = Driven(world, handle, concurrency=10)
    gate.until_waiting(10)
    before = world.rows("SELECT count(*) FROM mqlite_messages WHERE locked_until > 0")
    assert before == [(10,)]
    world.later(11_000)
    renewed = world.clock.now() + LOCK_MS
    sql = "SELECT count(*) FROM mqlite_messages WHERE locked_until = ?"
    eventually(lambda: world.rows(sql, renewed) == [(10,)])
    gate.open()
    driven.stop()


@pytest.mark.parametrize("way", ["async", "http_async"])
def test_a_handler_that_blocks_its_event_loop_starves_nothing(world: World) -> None:
    async def handle(message: Any) -> None:
        seen.append(message)
        go_on.wait()

    seen: list[Any] = []
    go_on = threading.Event()
    driven = Driven(world, handle)
    try:
        eventually(lambda: seen)
        advance_with_renewals(world, seen[0], maintain=False)
    finally:
        go_on.set()
    eventually(lambda: driven.counts.completed == 1)
    driven.stop()
    assert driven.reports == []


@pytest.mark.parametrize("way", ["sync", "http"])
def test_a_handler_that_never_waits_starves_nothing(world: World) -> None:
    def handle(message: Any) -> None:
        seen.append(message)
        while not done:
            pass

    done = False
    seen: list[Any] = []
    receiver = world.mq.receiver("q")
    run = start(receiver.run, handle)
    eventually(lambda: seen)
    advance_with_renewals(world, seen[0], steps=4)
    done = True
    eventually(lambda: receiver.counts.completed == 1)
    receiver.stop()
    assert run.result(PATIENCE_S)


@pytest.mark.parametrize("way", ["sync"])
def test_a_renewal_that_found_the_file_locked_is_retried_in_real_time(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    async def handle(message: Any) -> None:
        await gate.passed()

    gate = Gate()
    Driven(world, handle)
    gate.until_waiting()
    world.clock.wait_until_idle()
    with world.mq.transaction():
        world.clock.advance_while_busy(11_000)
        eventually(lambda: "step=renew_batch" in caplog.text)
    eventually(lambda: locked_until(world) == world.clock.now() + LOCK_MS)


def test_an_expired_lease_is_signaled_to_the_handler(world: World) -> None:
    """Async handlers are cancelled, sync ones can see it; none can settle."""

    async def handle(message: Any) -> Any:
        try:
            await gate.passed()
        except asyncio.CancelledError:
            told.append("cancelled")
        assert message.lost
        for method in (message.complete, message.renew, message.release, message.defer):
            with pytest.raises(LockLost, match="no longer locked"):
                await call(method)
        told.append("refused")
        return Reject("not mine to reject")

    told: list[str] = []
    gate = Gate()
    driven = Driven(world, handle, auto_renew=False)
    gate.until_waiting()
    world.clock.advance(LOCK_MS)
    eventually(lambda: driven.errors == [LockLost])
    if "async" not in world.way:
        gate.open()
    eventually(lambda: "refused" in told)
    driven.stop()
    assert told == (["cancelled"] if "async" in world.way else []) + ["refused"]
    assert driven.counts.lost == 1
    assert driven.counts.rejected == 0
    world.maintain()
    # The poll that stopping broke off may claim it now, and gives it back.
    eventually(lambda: only(world).state == "active")
    assert only(world).delivery_count == 1


def test_a_lease_ended_elsewhere_is_reported_at_the_next_renewal(world: World) -> None:
    async def handle(message: Any) -> None:
        held.append(message)
        try:
            await gate.passed()
        except asyncio.CancelledError:
            held.append("cancelled")

    held: list[Any] = []
    gate = Gate()
    driven = Driven(world, handle)
    gate.until_waiting()
    world.owner.pause_queue("q")
    world.owner.abandon("q", *held[0].lease)
    world.clock.advance(11_000)
    eventually(lambda: driven.errors == [LockLost])
    assert held[0].lost
    if "async" in world.way:
        eventually(lambda: "cancelled" in held)
    gate.open()
    driven.stop()
    assert driven.counts.lost == 1
    assert driven.counts.completed == 0


def test_the_outcome_after_a_lost_lease_is_dropped_and_reported(world: World) -> None:
    async def handle(message: Any) -> None:
        held.append(message)
        await gate.passed()

    held: list[Any] = []
    gate = Gate()
    driven = Driven(world, handle)
    gate.until_waiting()
    world.owner.pause_queue("q")
    world.owner.abandon("q", *held[0].lease)
    gate.open()
    eventually(lambda: driven.errors == [LockLost])
    driven.stop()
    assert driven.counts.lost == 1
    assert driven.counts.completed == 0
    assert only(world).state == "active"


def test_a_handler_may_renew_its_own_lease(world: World) -> None:
    async def handle(message: Any) -> None:
        for _ in range(4):
            await gate.passed()
            world.clock.advance(20_000)
            result = await call(message.renew)
            assert result.ok

    gate = Gate()
    gate.open()
    driven = Driven(world, handle, auto_renew=False)
    eventually(lambda: world.mq.stats("q").total == 0)
    driven.stop()
    assert driven.reports == []
    assert driven.counts.completed == 1


@pytest.mark.parametrize("way", ["sync"])
@pytest.mark.parametrize("recovers", [True, False])
def test_a_renewal_that_fails_is_tried_again_while_the_lease_lasts(
    world: World, monkeypatch: pytest.MonkeyPatch, recovers: bool
) -> None:
    def renew_batch(*args: Any) -> list[RenewResult]:
        if failing:
            raise Unavailable("not now", reason="overloaded")
        return renew(*args)

    async def handle(message: Any) -> None:
        await gate.passed()

    failing, gate = True, Gate()
    mq: Any = world.mq
    renew = mq.renew_batch
    monkeypatch.setattr(mq, "renew_batch", renew_batch)
    driven = Driven(world, handle)
    gate.until_waiting()
    world.clock.advance(11_000)
    eventually(lambda: driven.errors == [Unavailable])
    failing = not recovers
    world.clock.advance(6_000)
    world.clock.advance(13_000)
    if not recovers:
        eventually(lambda: driven.errors == [Unavailable, LockLost])
    gate.open()
    driven.stop()
    assert driven.counts.completed == int(recovers)
    assert driven.counts.lost == int(not recovers)


@pytest.mark.parametrize("way", ["sync"])
def test_a_renewal_that_can_never_succeed_ends_the_run(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def renew_batch(*args: Any) -> list[RenewResult]:
        raise NotFound("gone")

    async def handle(message: Any) -> None:
        await gate.passed()

    gate = Gate()
    monkeypatch.setattr(world.mq, "renew_batch", renew_batch)
    driven = Driven(world, handle)
    gate.until_waiting()
    world.clock.advance(11_000)
    eventually(lambda: driven.errors == [NotFound])
    gate.open()
    with pytest.raises(NotFound):
        driven.result()


@pytest.mark.parametrize("way", ["sync"])
def test_a_deadline_passes_while_the_renewal_hangs(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def renew_batch(*args: Any) -> list[RenewResult]:
        hanging.set()
        go_on.wait()
        raise Unavailable("at last", reason="unreachable")

    async def handle(message: Any) -> None:
        held.append(message)
        await gate.passed()

    held: list[Any] = []
    hanging, go_on, gate = threading.Event(), threading.Event(), Gate()
    monkeypatch.setattr(world.mq, "renew_batch", renew_batch)
    driven = Driven(world, handle)
    gate.until_waiting()
    world.clock.advance(11_000)
    assert hanging.wait(PATIENCE_S)
    world.clock.advance_while_busy(LOCK_MS)
    eventually(lambda: driven.errors == [LockLost])
    assert held[0].lost
    go_on.set()
    gate.open()
    driven.stop()


@pytest.mark.parametrize("way", ["sync"])
def test_a_renewal_that_fails_after_the_stop_is_not_reported(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def renew_batch(*args: Any) -> list[RenewResult]:
        renewing.append(threading.current_thread())
        hanging.set()
        go_on.wait()
        raise Closed("the client is closed")

    async def handle(message: Any) -> None:
        await gate.passed()

    monkeypatch.setattr(run_loop, "HARD_STOP_MS", 100)
    renewing: list[threading.Thread] = []
    hanging, go_on, gate = threading.Event(), threading.Event(), Gate()
    monkeypatch.setattr(world.mq, "renew_batch", renew_batch)
    driven = Driven(world, handle)
    gate.until_waiting()
    world.clock.advance(11_000)
    assert hanging.wait(PATIENCE_S)
    gate.open()
    assert driven.stop()
    go_on.set()
    renewing[0].join(PATIENCE_S)
    assert driven.errors == []


@pytest.mark.parametrize("way", ["sync"])
def test_all_leases_are_marked_lost_before_a_slow_error_handler_returns(world: World) -> None:
    def on_error(error: BaseException, message: Any) -> None:
        reported.set()
        go_on.wait(PATIENCE_S)

    async def handle(message: Any) -> None:
        held.append(message)
        await gate.passed()

    held: list[Any] = []
    reported, go_on, gate = threading.Event(), threading.Event(), Gate()
    world.mq.send_batch("q", ["work"] * 3)
    driven = Driven(world, handle, concurrency=4, auto_renew=False, on_error=on_error)
    gate.until_waiting(4)
    world.clock.advance(LOCK_MS)
    assert reported.wait(PATIENCE_S)
    assert [message.claim.state.value for message in held] == ["lost"] * 4
    go_on.set()
    gate.open()
    driven.stop()
