"""A handler that exceeds its `timeout` fails and does not block other messages."""

from __future__ import annotations

from typing import Any

import pytest

from contract.ways import World
from mqlite.receiver.execution import local_executor
from receiver.driving import Driven, Gate, only
from support import insight
from support.patience import eventually


@pytest.fixture(autouse=True)
def queue(world: World) -> None:
    world.mq.create_queue("q", lock_duration="30s", max_delivery_count=1)


def test_the_failure_is_recorded_and_the_next_message_goes_on(world: World) -> None:
    async def handle(message: Any) -> None:
        seen.append(message)
        if message.text == "hangs":
            await gate.passed()

    seen: list[Any] = []
    gate = Gate()
    world.mq.send_batch("q", ["hangs", "next"])
    driven = Driven(world, handle, timeout="40s")
    gate.until_waiting()
    world.later(20_000)
    world.clock.wait_until_idle()
    assert world.mq.peek("q")[0].locked_until_ms == world.clock.now() + 30_000
    assert not seen[0].lost
    world.later(20_000)
    eventually(lambda: driven.counts.completed == 1)
    assert [message.text for message in seen] == ["hangs", "next"]
    eventually(lambda: seen[0].lost)
    eventually(lambda: only(world).state == "dead_lettered")
    [failure] = world.mq.failures("q", only(world).seq_number)
    assert failure.error == "TimeoutError: the handler timed out after 40 s"
    assert ", in handle" in failure.traceback
    assert driven.errors == [TimeoutError]
    gate.open()
    assert driven.stop() is True
    assert (driven.counts.completed, driven.counts.abandoned) == (1, 1)


@pytest.mark.parametrize("way", ["sync"])
def test_threads_that_hang_are_counted_until_they_come_back(
    world: World, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def handle(message: Any) -> None:
        await gates[int(message.text)].passed()

    def hang(number: int) -> None:
        world.mq.send("q", str(number))
        gates[number].until_waiting()
        world.later(5000)

    monkeypatch.setattr(local_executor, "MAX_HUNG_THREADS", 2)
    gates = [Gate(), Gate(), Gate()]
    driven = Driven(world, handle, timeout="5s")
    hang(0)
    eventually(lambda: "1 of at most 2 threads" in caplog.text)
    gates[0].open()
    eventually(lambda: insight.hanging(driven.receiver) == 0)
    caplog.clear()
    hang(1)
    eventually(lambda: "1 of at most 2 threads" in caplog.text)
    hang(2)
    with pytest.raises(TimeoutError, match="2 handlers of 'q' are hung; restart the process"):
        driven.result()
