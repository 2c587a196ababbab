"""Queue operations for workers: waiting on many queues, last deliveries, and leases."""

from __future__ import annotations

import pytest

import mqlite
from contract.ways import World
from mqlite.requests.receiving import Receive, WaitForMessages
from support.patience import PATIENCE_S, start


def claim(world: World, most: int = 1, **fields: object) -> list[mqlite.MessageData]:
    return world.mq.do(Receive(queue="q", max_messages=most, **fields)).messages


def test_a_wait_names_the_queues_with_a_message_and_claims_none(world: World) -> None:
    for queue in ("a", "b", "paused", "later", "empty"):
        world.mq.create_queue(queue)
    for queue in ("a", "b", "paused"):
        world.mq.send(queue, "x")
    world.mq.send("later", "x", delay="1h")
    world.mq.pause_queue("paused")
    assert world.mq.wait_for_messages(["empty", "b", "paused", "later", "a"]) == ["b", "a"]
    assert world.mq.stats("a").active == 1
    with pytest.raises(mqlite.NotFound, match="'typo'"):
        world.mq.wait_for_messages(["a", "typo"])
    with pytest.raises(mqlite.InvalidArgument, match="queues must be 1 to 10000 names"):
        world.mq.wait_for_messages([])


def test_a_wait_takes_no_wake_up_from_a_receiver(world: World) -> None:
    for queue in "ab":
        world.mq.create_queue(queue)
    waiting = start(world.mq.wait_for_messages, ["a", "b"], wait=20)
    world.until_waiting("b")
    receiving = start(world.mq.receive, "b", wait=20)
    world.until_waiting("b", 2)
    world.mq.send_batch("b", ["x"])
    assert len(receiving.result(PATIENCE_S)) == 1
    world.mq.send("b", "y")
    assert waiting.result(PATIENCE_S) == ["b"]


def test_a_wait_for_a_change_sees_the_next_delivery(world: World) -> None:
    world.mq.create_queue("q", max_delivery_count=1)
    world.mq.send_batch("q", ["x", "y"])
    first = world.mq.do(WaitForMessages(queues=["q", "new"]))
    assert (first.missing, first.single_attempt) == (["new"], ["q"])
    world.mq.receive("q")
    again = WaitForMessages(queues=["q"], known=first.ready, wait_time_ms=20_000)
    assert world.mq.do(again).ready["q"] != first.ready["q"]


@pytest.mark.parametrize("counts", ["deliveries", "failures"])
def test_a_claim_ends_before_too_many_last_deliveries(world: World, counts: str) -> None:
    world.mq.create_queue("q", max_delivery_count=2, max_counts=counts)
    world.mq.send_batch("q", [*"abcde"])
    for message in world.mq.receive("q", max_messages=5):
        message.abandon() if message.text in "bd" else message.release()
    assert [m.text for m in claim(world, 5, max_last_deliveries=0)] == ["a"]
    assert [m.text for m in claim(world, 5, max_last_deliveries=1)] == ["b", "c"]
    assert [m.delivery_count for m in world.mq.peek("q", state="active")] == [1, 0]


def test_a_workers_lease_can_be_settled_until_it_is_reclaimed(world: World) -> None:
    world.mq.create_queue("q", lock_duration="10s")
    world.mq.send_batch("q", ["worker", "plain", "reclaimed"])
    [mine], [plain], [late] = claim(world, worker=True), claim(world), claim(world, worker=True)
    world.clock.advance(10_000)
    leases = [(each.seq_number, each.lock_token) for each in (mine, plain)]
    assert [each.ok for each in world.mq.complete_batch("q", leases)] == [True, False]
    world.maintain()
    with pytest.raises(mqlite.LockLost):
        world.mq.complete("q", late.seq_number, late.lock_token)


@pytest.mark.parametrize("worker_dies", [False, True])
def test_a_canceled_job_holds_its_limit_for_its_worker(world: World, worker_dies: bool) -> None:
    world.mq.create_queue("q", lock_duration="10s")
    for name in "ab":
        world.mq.enqueue("q", id=name, limit=mqlite.limit("key", concurrency=1))
    [running] = claim(world, worker=True)
    leases = [(running.seq_number, running.lock_token)]
    world.mq.cancel_job("a")
    world.later(9000)
    assert not world.mq.renew_batch("q", leases)[0].ok
    world.later(9000)
    assert world.mq.get_job("b").state == "limited"
    world.later(1000) if worker_dies else world.mq.release_batch("q", leases)
    assert world.mq.get_job("b").state == "queued"


def test_a_former_worker_cannot_free_the_limit_of_a_canceled_job(world: World) -> None:
    world.mq.create_queue("q", lock_duration="10s")
    limit = mqlite.limit("key", concurrency=1)
    world.mq.enqueue("q", id="a", limit=limit)
    [expired] = claim(world, worker=True)
    world.later(11_000)
    [running] = claim(world, worker=True)
    world.mq.enqueue("q", id="b", limit=limit)
    world.mq.cancel_job("a")
    world.mq.release_batch("q", [(expired.seq_number, expired.lock_token)])
    assert world.mq.get_job("b").state == "limited"
    world.mq.release_batch("q", [(running.seq_number, running.lock_token)])
    assert world.mq.get_job("b").state == "queued"


@pytest.mark.parametrize("name", ["12", "1e3", "a\\b", "é"])
def test_numeric_and_escaped_names_work_for_queues_and_jobs(world: World, name: str) -> None:
    mq = world.mq
    mq.create_queue(name)
    mq.enqueue(name, id=name)
    mq.enqueue(name, id="next", after=[name])
    assert mq.wait_for_messages([name]) == [name]
    mq.receive(name)[0].complete()
    assert mq.get_job("next").state == "queued"
