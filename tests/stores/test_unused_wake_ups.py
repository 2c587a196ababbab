"""A receiver that is woken, and then does not claim the message, leaves it to the next one.

The clock stands still: nothing but a wake-up ends a long poll.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

import mqlite
from mqlite.clock import ManualClock
from support import insight
from support.patience import PATIENCE_S, Running, eventually, start


def poll(mq: mqlite.Embedded, clock: ManualClock, **how: Any) -> Running[list[mqlite.Message]]:
    before = clock.waiting
    polling = start(mq.receive, "q", wait="20s", **how)
    eventually(lambda: clock.waiting > before)
    return polling


def test_a_receiver_canceled_before_its_claim_passes_on_the_wake_up(
    path: Path, clock: ManualClock
) -> None:
    async def scenario() -> None:
        async with await mqlite.open_async(path, clock=clock) as queue:
            mq = queue.blocking()
            mq.create_queue("q")
            first = asyncio.create_task(queue.receive("q", wait="20s"))
            await asyncio.to_thread(eventually, lambda: clock.waiting)
            second = poll(mq, clock)
            mq.send("q", "a")
            with mq.transaction():
                await asyncio.to_thread(eventually, lambda: insight.in_line(mq.core.store))
                first.cancel()
                await asyncio.wait([first])
            assert [message.text for message in second.result()] == ["a"]

    asyncio.run(scenario())


@pytest.mark.parametrize("mode", ["peek_lock", "receive_and_delete"], ids=["replayed", "refused"])
def test_a_receiver_whose_attempt_is_replayed_passes_on_the_wake_up(
    path: Path, clock: ManualClock, mode: str
) -> None:
    with mqlite.open(path, clock=clock) as mq:
        mq.create_queue("q")
        first = poll(mq, clock, attempt_id="twice")
        repeat = poll(mq, clock, attempt_id="twice", mode=mode)
        other = poll(mq, clock)
        mq.send("q", "a")
        first.result()
        mq.send("q", "b")
        assert (repeat.exception(PATIENCE_S) is None) == (mode == "peek_lock")
        assert [message.text for message in other.result()] == ["b"]
