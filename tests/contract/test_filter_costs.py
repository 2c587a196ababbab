"""What filters may cost a publish, and what those of one topic cost the others."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import mqlite
from contract.looks import counts
from mqlite import OutMessage
from mqlite.embedded import sending
from mqlite.engine import filters
from mqlite.engine.messages import routing
from mqlite.queue import MQ, AsyncMQ
from support.forking import forks
from support.patience import PATIENCE_S, eventually

EXPENSIVE = f"body_text matches 'a{'.' * 3000}z'"
"""Takes minutes where the body has many `a`."""
LARGE = b"a" * 100_000


@pytest.fixture
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(filters, "_BASE_SECONDS", 0.05)


@pytest.mark.usefixtures("hurried")
def test_a_publish_does_not_wait_for_a_filter_that_takes_long(mq: MQ) -> None:
    mq.subscribe("t", "a", expr=EXPENSIVE)
    mq.subscribe("t", "b", expr="body_size > 0")
    assert mq.send("t", LARGE) > 0
    assert (counts(mq, "a"), counts(mq, "b")) == ({"dead_lettered": 1}, {"active": 1})


@pytest.mark.usefixtures("hurried")
def test_a_trial_says_that_a_filter_takes_too_long(mq: MQ) -> None:
    trial = mq.test_filter(EXPENSIVE, LARGE)
    assert (trial.valid, trial.ran, trial.matched) == (True, True, False)
    assert trial.error.startswith("work budget exceeded")


def test_plain_filters_never_exceed_the_budget_however_many_messages(
    mq: MQ, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mqlite.expr.WORK_BUDGET", 10)
    mq.subscribe("t", "a", expr='subject matches "^x"')
    mq.subscribe("t", "b", expr='any(subject_parts, # == "y")')
    mq.send_batch("t", [OutMessage(subject="x.y")] * 600)
    assert counts(mq, "a") == counts(mq, "b") == {"active": 600}


class Gate:
    """Holds up the filters of the topic `slow`, and counts how often they have begun."""

    def __init__(self) -> None:
        self.begun = 0
        self.entered = threading.Event()
        self.open = threading.Event()

    def route(self, topic: Any, *args: Any) -> Any:
        def slices() -> Iterator[routing.Routes | None]:
            if topic.name == "slow":
                self.begun += 1
                self.entered.set()
                assert self.open.wait(PATIENCE_S)
            yield from routing.TopicRouter(topic, *args).slices()

        return SimpleNamespace(slices=slices)


@pytest.fixture
def gate(monkeypatch: pytest.MonkeyPatch) -> Gate:
    gate = Gate()
    monkeypatch.setattr(sending, "TopicRouter", gate.route)
    return gate


@asynccontextmanager
async def topics(path: Path) -> AsyncIterator[AsyncMQ]:
    async with await mqlite.open_async(path / "mq.db") as mq:
        for topic in ("slow", "quick"):
            await mq.subscribe(topic, f"of-{topic}", expr="body_size > 0")
        yield mq


def held_up(mq: AsyncMQ, gate: Gate, number: int) -> list[asyncio.Task[int]]:
    return [asyncio.create_task(mq.send("slow", LARGE)) for _ in range(number)]


def test_a_slow_filter_does_not_delay_a_publish_to_another_topic(
    tmp_path: Path, gate: Gate
) -> None:
    async def publish() -> None:
        async with topics(tmp_path) as mq:
            slow = held_up(mq, gate, 40)
            await asyncio.to_thread(gate.entered.wait)
            async with asyncio.timeout(PATIENCE_S):
                assert await mq.send("quick", LARGE) > 0
            assert not any(task.done() for task in slow)
            gate.open.set()
            assert all(await asyncio.gather(*slow))

    asyncio.run(publish())


def test_closing_ends_the_threads_of_filters(tmp_path: Path, gate: Gate) -> None:
    async def publish() -> AsyncMQ:
        async with topics(tmp_path) as mq:
            await mq.send("quick", LARGE)
            [pending] = held_up(mq, gate, 1)
            await asyncio.to_thread(gate.entered.wait)
        gate.open.set()
        with pytest.raises(mqlite.Closed):
            await pending
        return mq

    before = {*threading.enumerate()}
    _still_referenced = asyncio.run(publish())
    eventually(lambda: {*threading.enumerate()} <= before)


def test_the_wait_for_filters_is_bounded(
    tmp_path: Path, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def publish() -> None:
        async with topics(tmp_path) as mq:
            [first] = held_up(mq, gate, 1)
            await asyncio.to_thread(gate.entered.wait)
            # Only this call gets the short timeout, because any thread may be slow to start.
            with monkeypatch.context() as patch:
                patch.setattr(sending, "DEFAULT_LOCK_TIMEOUT_S", 0.01)
                with pytest.raises(mqlite.Unavailable, match="'slow'") as refused:
                    await mq.send("slow", LARGE)
            assert refused.value.reason == "overloaded"
            gate.open.set()
            assert await first > 0
            assert await mq.send("slow", LARGE) > 0

    asyncio.run(publish())
    assert gate.begun == 2


def test_a_publish_canceled_while_it_waits_runs_no_filter(tmp_path: Path, gate: Gate) -> None:
    async def publish() -> None:
        async with topics(tmp_path) as mq:
            first, second, third = held_up(mq, gate, 3)
            await asyncio.to_thread(gate.entered.wait)
            second.cancel()
            with pytest.raises(asyncio.CancelledError):
                await second
            gate.open.set()
            assert await first > 0
            assert await third > 0

    asyncio.run(publish())
    assert gate.begun == 2


@forks
def test_filters_that_need_a_thread_do_not_hang_after_a_fork(tmp_path: Path) -> None:
    async def publish(mq: AsyncMQ) -> int:
        async with asyncio.timeout(PATIENCE_S):
            return await mq.send("slow", LARGE)

    with asyncio.Runner() as runner:
        opened = topics(tmp_path)
        mq = runner.run(opened.__aenter__())
        assert runner.run(publish(mq)) > 0
        child = os.fork()
        if child == 0:
            status = 1
            try:
                asyncio.set_event_loop(None)
                status = 0 if asyncio.run(publish(mq)) else 2
            finally:
                os._exit(status)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        runner.run(opened.__aexit__(None, None, None))


def test_waiting_for_a_processor_does_not_count_against_a_call(monkeypatch):
    wall_time = count(step=30)
    monkeypatch.setattr(routing, "monotonic", lambda: next(wall_time))
    with mqlite.open(":memory:") as mq:
        mq.subscribe("t", "a", expr="body_text contains 'a'")
        assert all(mq.send_batch("t", [LARGE] * 20))
