"""Job handlers: their results are stored, and they are notified of cancellation."""

from __future__ import annotations

import asyncio
from datetime import datetime, tzinfo
from typing import Any

import msgspec
import pytest

import mqlite
from contract.ways import World
from mqlite import testing
from receiver.driving import Driven, Gate, call
from support.patience import PATIENCE_S, eventually


class Total(msgspec.Struct):
    cents: int


def test_results_pass_from_step_to_step(world: World, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "mqlite.receiver")
    world.mq.create_queue("q")

    async def add(message: Any) -> int:
        await call(message.report_progress, 0.5, "adding")
        return message.json() + sum(await call(message.inputs))

    driven = Driven(world, add, concurrency=3)
    parts = [mqlite.job("q", json=number) for number in range(5)]
    *_, total = world.mq.enqueue_batch(mqlite.chain(parts, mqlite.job("q", json=100)))
    assert world.mq.wait_job(total, timeout=PATIENCE_S) == 110
    assert world.mq.get_job(total).note == "adding"
    assert (driven.stop(), driven.errors) == (True, [])
    assert f"started message 6 of 'q' (job {total.id})" in caplog.messages


@pytest.mark.parametrize("draining", [False, True])
def test_a_running_handler_is_notified_of_its_cancellation(world: World, draining: bool) -> None:
    """The clock stands still: it is not by a renewal."""
    world.mq.create_queue("q")
    gate, given, interrupted = Gate(), {}, []

    async def work(message: Any) -> str:
        given[message.job_id] = message
        try:
            await gate.passed()
        except asyncio.CancelledError:
            interrupted.append(message.job_id)
            raise
        return "done"

    for id_ in "abc":
        world.mq.enqueue("q", id=id_)
    driven = Driven(world, work, concurrency=3)
    gate.until_waiting(3)
    if draining:
        driven.receiver.stop()
    world.mq.cancel_job("a")
    eventually(lambda: driven.counts.canceled == 1)
    world.mq.cancel_job("c")
    eventually(lambda: driven.counts.canceled == 2)
    assert [given[id_].canceled for id_ in "abc"] == [True, False, True]
    if "async" in world.way:
        eventually(lambda: interrupted == ["a", "c"])
    gate.open()
    assert driven.stop()
    assert (driven.counts, driven.errors) == (mqlite.Counts(completed=1, canceled=2), [])
    assert [world.mq.get_job(id_).result for id_ in "abc"] == [None, "done", None]


def test_a_declared_handler_is_enqueued_and_waited_for_by_its_types() -> None:
    with testing.open_memory() as mq:
        mq.create_queue("prices")

        @mq.worker("prices", type=int)
        def price(euros: int) -> Total:
            return Total(euros * 100)

        jobs = [price.enqueue(mq, 1), *mq.enqueue_batch([price.job(2)])]
        testing.work(mq)
        assert [price.wait(mq, job) for job in jobs] == [Total(100), Total(200)]


@pytest.mark.parametrize("answer", ["x" * 2**20, object()], ids=["large", "no JSON"])
def test_a_result_that_cannot_be_kept_fails_the_job_without_another_attempt(answer: Any) -> None:
    with testing.open_memory() as mq:
        mq.create_queue("q")
        job = mq.enqueue("q")
        mq.send("q", "no job, so nobody minds")
        assert testing.drain(mq, "q", lambda _: answer) == mqlite.Counts(completed=1, rejected=1)
        with pytest.raises(mqlite.JobFailed, match="InvalidResult: result"):
            mq.wait_job(job)


@pytest.mark.parametrize("way", ["sync", "async"])
def test_a_result_that_raises_during_encoding_stops_no_worker(world: World) -> None:
    class Unfinished(tzinfo):
        """Its methods raise NotImplementedError."""

    async def handle(message: Any) -> datetime:
        return datetime(2030, 1, 1, tzinfo=Unfinished())

    world.mq.create_queue("q", max_delivery_count=1)
    world.mq.enqueue("q")
    world.mq.send("q", reply_to="answers")
    driven = Driven(world, handle)
    eventually(lambda: driven.counts == mqlite.Counts(rejected=1, completed=1))
