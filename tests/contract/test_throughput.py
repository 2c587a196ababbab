"""The history shows the traffic of all processes, and that from before its process started."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import mqlite
from contract.looks import MINUTE, SECOND, one
from contract.ways import World
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import TaskSample, WorkerReport

HOUR = 60 * MINUTE


def report(world: World, mq: mqlite.MQ, queue: str = "q", **attempts: int) -> None:
    worker = WorkerReport(id=f"worker-{world.clock.now()}", host="here", pid=1)
    samples = [TaskSample(queue=queue, task="t", **attempts)]
    mq.do(Heartbeat(worker=worker, batch=1, samples=samples))


@contextmanager
def another(world: World) -> Iterator[mqlite.MQ]:
    if world.way not in ("processes", "postgres", "libsql"):
        pytest.skip("this handle does not share its file")
    with mqlite.open(world.database, clock=world.clock, share=True) as mq:
        yield mq


def test_other_processes_are_counted_once(world: World) -> None:
    mq = world.mq
    mq.create_queue("q")
    mq.create_queue("plain")
    mq.history()
    with another(world) as other:
        for _ in range(3):
            other.enqueue("q", json=1)
        other.send_batch("plain", [b""] * 5)
        one(other, "q").complete()
        one(other, "q").abandon("1h")
        one(other, "plain").complete()
        one(mq, "plain").complete()
        one(other, "plain").abandon("1h", error="not by a worker")
        report(world, other, failed=1)
        world.clock.advance(MINUTE)
        one(other, "plain").complete()  # in the millisecond of the sample
        mq.history()
        world.clock.advance(SECOND)
        report(world, other, succeeded=1)  # a minute after its completion
        one(other, "plain").complete()
        world.clock.advance(MINUTE)
        found, plain = mq.history(), mq.history("plain")
    assert (found.enqueued, found.completed, found.failed) == ([0, 8, 0], [0, 4, 1], [0, 2, 0])
    assert (plain.enqueued, plain.completed) == ([5, 0], [3, 1])


def test_the_time_before_the_start_is_known(world: World) -> None:
    mq = world.mq
    mq.create_queue("q")
    world.clock.advance(HOUR - world.clock.now() % HOUR)
    report(world, mq, succeeded=125)
    world.clock.advance(4 * HOUR)
    for _ in range(3):
        mq.enqueue("q", json=1)
    for _ in range(3):
        one(mq, "q").complete()
    world.clock.advance(MINUTE)
    report(world, mq, succeeded=3, failed=1)
    world.clock.advance(MINUTE + SECOND)
    mq.send("q", b"")
    one(mq, "q").complete()
    mq = world.reopen()
    for found in mq.history(), mq.history("q"):
        assert found.at_ms[-1] == world.clock.now()
        assert (found.completed[-3:], found.failed[-3:]) == ([3, 0, 1], [0, 1, 0])
        assert (found.enqueued[-3], sum(found.enqueued)) == (3, 4)
        assert found.active[-2:] == [None, 0]
        # Only the hour of the oldest attempts is known.
        assert sum(found.completed[:-3]) == 125
        assert {*found.completed[:-3]} == {0, 2, 3}
    world.clock.advance(MINUTE)
    assert mq.history().completed[-2:] == [1, 0]


def test_a_first_sample_soon_after_the_start_counts_nothing_twice(world: World) -> None:
    mq = world.mq
    mq.create_queue("q")
    for _ in range(2):
        mq.send("q", b"")
        one(mq, "q").complete()
        world.clock.advance(MINUTE)
    found = mq.history()
    assert (sum(found.enqueued), sum(found.completed), sum(found.delivered)) == (2, 2, 2)


def test_a_count_in_pieces_misses_and_repeats_nothing(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mqlite.engine.activity.traffic.ROWS_PER_PIECE", 3)
    mq = world.mq
    mq.create_queue("q")
    for _ in range(7):
        mq.send("q", "x")
        one(mq, "q").abandon()
        one(mq, "q").complete()
    for _ in range(4):
        mq.enqueue("q")
        mq.send("q", "x")
    world.clock.advance(5 * MINUTE)
    history = mq.history()
    assert (sum(history.enqueued), sum(history.completed)) == (15, 7)
