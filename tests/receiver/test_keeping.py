"""`mq.keeping`: leases are renewed while messages are worked on."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import mqlite
from contract.ways import World
from mqlite import (
    Delivery,
    InvalidArgument,
    LockLost,
    MqliteError,
    NotFound,
    Unavailable,
    Unsupported,
)
from mqlite.api.messages import Message
from mqlite.queue import MQ
from mqlite.receiver.deliveries import make_deliveries
from mqlite.receiver.dispatcher.renewer import Renewer
from mqlite.requests.base import Request
from mqlite.requests.settling import Renew, RenewBatch
from mqlite.types.messages import RenewResult
from receiver.driving import advance_with_renewals
from support.clock import IdleClock
from support.patience import PATIENCE_S, eventually


class Queue(MQ):
    """Renews as told; remembers how it was asked. A renewal takes `takes_ms`."""

    clock: Any = None

    def __init__(self, lease_ms: int = 30_000) -> None:
        self.clock = IdleClock()
        self.lease_ms = lease_ms
        self.takes_ms = 0
        self.batches: list[int] = []
        self.singles: list[int] = []
        self.lost: set[int] = set()
        self.failure: MqliteError | None = None

    def messages(self, count: int = 1, lease_ms: int = 30_000, queue: str = "q") -> list[Message]:
        deadline = (self.clock.elapsed() + lease_ms) / 1000 if lease_ms else 0
        return [
            Message(
                seq_number=seq,
                lock_token=f"t{seq}",
                queue=queue,
                lease_ms=lease_ms,
                lease_deadline=deadline,
            )
            for seq in range(1, count + 1)
        ]

    def do(self, request: Request[Any], /) -> Any:
        if isinstance(request, Renew):
            self.clock.advance_while_busy(self.takes_ms)
            self.singles.append(request.seq_number)
            if request.seq_number in self.lost:
                raise LockLost("lost")
            return None
        assert isinstance(request, RenewBatch)
        seqs = [item.seq_number for item in request.messages]
        self.batches.append(len(seqs))
        if self.failure is not None:
            raise self.failure
        until = (self.clock.elapsed() + self.lease_ms) / 1000
        return [RenewResult(seq, seq not in self.lost, lease_deadline=until) for seq in seqs]

    def blocking(self) -> MQ:
        raise NotImplementedError

    def close(self) -> None:
        """Nothing is open."""


@pytest.fixture
def queue() -> Queue:
    return Queue()


def planned(queue: Queue, lease_ms: int) -> int:
    """After how many milliseconds a fresh lease is renewed."""
    [message] = queue.messages(lease_ms=lease_ms)
    [job] = make_deliveries(Delivery, queue, [message])
    unused: Any = None
    Renewer(queue, list, unused, unused, unused).schedule_renewals([job])
    return job.renew_at


@pytest.mark.parametrize("lease_ms", [1, 2, 10, 50, 100, 150, 1000, 30_000, 3_600_000])
def test_a_lease_is_renewed_when_a_quarter_to_a_third_has_passed(
    queue: Queue, lease_ms: int
) -> None:
    assert lease_ms // 4 <= planned(queue, lease_ms) <= lease_ms * 0.33


def test_the_tightest_lease_sets_the_pace(queue: Queue) -> None:
    received = [*queue.messages(2), *queue.messages(1, lease_ms=6_000)]
    with queue.keeping(received):
        queue.clock.advance(2_000)
        eventually(lambda: queue.batches == [1])


@pytest.mark.parametrize(("count", "batches"), [(64, [64]), (256, [256]), (1100, [512, 512, 76])])
def test_many_leases_are_renewed_by_one_request(
    queue: Queue, count: int, batches: list[int]
) -> None:
    received = queue.messages(count, lease_ms=6_000)
    with queue.keeping(received):
        queue.clock.advance(2_000)
        eventually(lambda: queue.batches == batches)
    assert queue.singles == []
    assert received[0].lease_ms == 6_000


def test_the_reported_deadline_is_followed(queue: Queue) -> None:
    queue.lease_ms = 9_000
    with queue.keeping(queue.messages(lease_ms=6_000)) as [message]:
        queue.clock.advance(2_000)
        queue.clock.wait_until_idle()
        assert message.claim.deadline >= queue.clock.elapsed() + 9_000
        assert queue.batches == [1]
        queue.clock.advance(8_999)
        assert not message.lost


def test_a_lost_lease_is_marked_and_no_longer_renewed(queue: Queue) -> None:
    queue.lost = {2}
    with queue.keeping(queue.messages(3)) as messages:
        queue.clock.advance(11_000)
        eventually(lambda: messages[1].lost)
        assert [message.lost for message in messages] == [False, True, False]
        with pytest.raises(LockLost, match="message 2 of 'q' is no longer locked"):
            messages[1].complete()
        queue.clock.advance(11_000)
        eventually(lambda: queue.batches == [3, 2])


def test_a_failed_renewal_is_tried_again_while_the_lease_lasts(queue: Queue) -> None:
    queue.failure = Unavailable("busy", reason="overloaded")
    told: list[BaseException] = []
    with queue.keeping(queue.messages(2, 6_000), on_error=lambda e, _: told.append(e)) as held:
        queue.clock.advance(2_000)
        queue.clock.wait_until_idle()
        assert len(queue.batches) == 1
        assert not held[0].lost
        queue.clock.advance(1_000)
        queue.clock.wait_until_idle()
        assert len(queue.batches) == 2
        queue.failure = None
        queue.clock.advance(1_000)
        queue.clock.wait_until_idle()
        assert held[0].claim.deadline >= queue.clock.elapsed() + 29_000
        assert len(queue.batches) == 3
        queue.clock.advance(20_000)
        assert not held[0].lost
    assert queue.singles == []
    assert [type(error) for error in told] == [Unavailable]


def test_a_permanent_error_is_reported_once(queue: Queue) -> None:
    queue.failure = NotFound("gone")
    told: list[BaseException] = []
    with queue.keeping(queue.messages(), on_error=lambda error, _: told.append(error)):
        for count in range(1, 4):
            queue.clock.advance(10_000 if count == 1 else 5_000)
            queue.clock.wait_until_idle()
            assert len(queue.batches) == count
    assert told == [queue.failure]


def test_a_spent_lease_is_not_renewed_for_ever(queue: Queue) -> None:
    queue.failure = Unavailable("busy", reason="overloaded")
    with queue.keeping(queue.messages(lease_ms=6_000)) as [message]:
        queue.clock.advance(6_000)
        eventually(lambda: queue.batches == [1])
        assert message.lost
        queue.clock.advance(6_000)
    assert queue.batches == [1]


def test_a_lease_that_arrived_spent_is_renewed_to_make_sure(queue: Queue) -> None:
    received = queue.messages(lease_ms=6_000)
    queue.clock.advance(7_000)
    with queue.keeping(received) as [message]:
        eventually(lambda: queue.batches == [1])
        eventually(lambda: not message.lost)


def test_a_broker_without_renew_batch_gets_single_renewals_from_then_on(
    queue: Queue, caplog: pytest.LogCaptureFixture
) -> None:
    queue.failure = Unsupported("no such path")
    queue.lost = {2}
    with queue.keeping(queue.messages(3)):
        queue.clock.advance(11_000)
        eventually(lambda: queue.singles == [1, 2, 3])
        queue.clock.advance(11_000)
        eventually(lambda: queue.singles == [1, 2, 3, 1, 3])
    assert [size for size in queue.batches if size > 1] == [3]
    assert [record.levelno for record in caplog.records] == [logging.WARNING]


def test_a_manual_renewal_works_without_renew_batch(queue: Queue) -> None:
    queue.failure = Unsupported("no such path")
    with queue.keeping(queue.messages()) as [message]:
        message.renew()
        message.renew()
    assert queue.singles == [1, 1]


def test_an_inferred_deadline_is_measured_before_the_call(queue: Queue) -> None:
    queue.failure, queue.takes_ms = Unsupported("no such path"), 2_000
    with queue.keeping(queue.messages(lease_ms=9_000)) as [message]:
        queue.clock.advance(3_000)
        eventually(lambda: queue.clock.elapsed() == 5_000 and message.claim.renew_at > 5_000)
        assert message.claim.deadline == 3_000 + 9_000


def test_a_lease_of_unknown_length_is_renewed_every_second(queue: Queue) -> None:
    queue.failure = Unsupported("no such path")
    with queue.keeping(queue.messages(lease_ms=0)) as [message]:
        for count in range(1, 5):
            queue.clock.advance(1_000)
            eventually(lambda count=count: queue.singles == [1] * count)
        assert not message.lost


def test_messages_from_several_queues_are_refused(queue: Queue) -> None:
    received = [*queue.messages(queue="a"), *queue.messages(queue="b")]
    with (
        pytest.raises(InvalidArgument, match="from one queue, got messages from a, b"),
        queue.keeping(received),
    ):
        pass


def test_messages_that_were_deleted_have_no_lease_to_keep() -> None:
    with mqlite.open(":memory:") as mq:
        mq.create_queue("q")
        mq.send("q", "x")
        received = mq.receive("q", mode="receive_and_delete")
        with pytest.raises(InvalidArgument, match="must be locked"), mq.keeping(received):
            pass


def test_a_renewal_that_hangs_does_not_hold_up_the_end(queue: Queue) -> None:
    inside, release = threading.Event(), threading.Event()

    class Stalled(Queue):
        def do(self, request: Request[Any], /) -> Any:
            inside.set()
            release.wait(PATIENCE_S)
            raise Unavailable("closed", reason="closing")

    stalled = Stalled()
    with stalled.keeping(stalled.messages(lease_ms=1)):
        assert inside.wait(PATIENCE_S)
    assert not release.is_set()
    release.set()


@pytest.fixture
def received(world: World) -> Iterator[list[Delivery]]:
    world.mq.create_queue("q", lock_duration="30s")
    world.mq.send_batch("q", ["one", "two"])
    with world.mq.keeping(world.mq.receive("q", max_messages=2)) as messages:
        yield messages


@pytest.mark.parametrize("way", ["sync", "http"])
def test_messages_can_be_worked_on_for_as_long_as_it_takes(
    world: World, received: list[Delivery]
) -> None:
    received[0].complete()
    advance_with_renewals(world, received[1])
    assert not received[1].lost
    received[1].complete()
    assert world.mq.stats("q").total == 0


@pytest.mark.parametrize("way", ["async", "http_async"])
def test_messages_of_tasks_are_kept_whatever_the_event_loop_does(world: World) -> None:
    async def work() -> None:
        with mq.keeping(await mq.receive("q")) as [message]:
            advance_with_renewals(world, message, maintain=False)  # This blocks the event loop.
            assert not message.lost
            await message.complete()

    blocking: Any = world.mq
    mq = blocking.inner
    world.mq.create_queue("q", lock_duration="30s")
    world.mq.send("q", "one")
    blocking.loop.run(work())
    assert world.mq.stats("q").total == 0
