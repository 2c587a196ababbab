"""What the status and the statistics say during an incident."""

import pytest

import mqlite
from mqlite.engine.activity import failure_groups
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import WorkerReport


def warnings(mq):
    return [warning for warning in mq.status().warnings if "worker" in warning]


def test_the_status_says_why_a_worker_is_dead(world):
    mq = world.mq
    mq.do(Heartbeat(worker=WorkerReport(id="silent")))
    mq.do(Heartbeat(worker=WorkerReport(id="stopped"), stopped=True))
    assert warnings(mq) == []
    world.clock.advance(40_000)
    mq.do(Heartbeat(worker=WorkerReport(id="failing", problem="no\nmodel")))
    assert warnings(mq) == [
        r"worker 'failing' cannot run jobs: 'no\nmodel'",
        "worker 'silent' is dead: no heartbeat for 40 s",
    ]


def test_task_jobs_without_a_worker_are_reported_after_a_minute(world):
    mq = world.mq

    def unattended():
        names = [each.queue for each in mq.list_stats() if each.unattended]
        assert [warning.split("'")[1] for warning in warnings(mq)] == names
        return names

    for queue in ("delayed", "deployed", "forgotten", "paused"):
        mq.create_queue(queue)
        mq.enqueue(queue, json={}, subject="task", delay="1m" if queue == "delayed" else None)
    mq.pause_queue("paused")
    mq.create_queue("plain")
    mq.send("plain", json={}, subject="event")
    world.clock.advance(59_000)
    assert unattended() == []
    mq.do(Heartbeat(worker=WorkerReport(id="old", queues=["deployed"]), stopped=True))
    world.clock.advance(1000)
    assert unattended() == ["forgotten"]
    world.clock.advance(60_000)
    assert unattended() == ["delayed", "deployed", "forgotten"]


def stalled(mq):
    names = [each.queue for each in mq.list_stats() if each.stalled]
    assert [each.split("'")[1] for each in mq.status().warnings if "consumer" in each] == names
    return names


def test_a_subscription_without_a_consumer_is_named_after_an_hour(world):
    mq = world.mq
    for name in ("blocked", "dead", "delayed", "paused", "served", "topic-paused"):
        mq.subscribe(f"of-{name}", name)
        for _ in range(2):
            mq.publish(f"of-{name}", "x", group_id="g", delay="1h" if name == "delayed" else None)
    mq.update_queue("blocked", block_on_dead_letter=True)
    mq.receive("blocked")[0].reject()
    mq.pause_queue("paused")
    mq.pause_topic("of-topic-paused")
    mq.create_queue("plain")
    mq.send("plain", "x")
    world.clock.advance(3_599_999)
    assert stalled(mq) == []
    mq.do(Heartbeat(worker=WorkerReport(id="w", queues=["served"])))
    world.clock.advance(1)
    assert stalled(mq) == ["dead"]
    world.clock.advance(3_600_000)
    assert stalled(mq) == ["dead", "delayed", "served"]


def test_a_subscription_that_a_client_drains_is_not_named(world):
    mq = world.mq
    names = ["abandon", "complete", "dead", "deleting", "leased", "reject", "unsettled"]
    for name in names:
        mq.subscribe("orders", name)
    for _ in range(2):
        mq.publish("orders", "x")
    world.clock.advance(3_600_000)
    for settlement in ("abandon", "complete", "reject"):
        getattr(mq.receive(settlement)[0], settlement)()
    mq.receive("deleting", mode="receive_and_delete")
    world.clock.advance(20 * 60_000)
    mq.receive("unsettled", attempt_id="first")
    world.clock.advance(2 * 60_000)
    mq.receive("leased")
    assert stalled(mq) == ["dead"]
    world.clock.advance(3_600_000)
    assert stalled(mq) == names


@pytest.mark.parametrize("mode", ["peek_lock", "receive_and_delete"])
def test_a_client_that_takes_only_urgent_messages_is_a_consumer(world, mode):
    mq = world.mq
    mq.subscribe("orders", "billing")
    mq.publish("orders", "old")
    world.clock.advance(3_600_000)
    mq.publish("orders", "urgent", priority=5)
    assert stalled(mq) == ["billing"]
    [message] = mq.receive("billing", mode=mode)
    if mode == "peek_lock":
        message.complete()
    assert stalled(mq) == []


def test_the_longest_wait_includes_limited_jobs(world):
    mq = world.mq
    mq.create_queue("q")
    for _ in range(2):
        mq.enqueue("q", limit=mqlite.limit("api", rate=1, per="1h"))
    mq.receive("q")[0].complete()
    world.clock.advance(120_000)
    [stats] = mq.list_stats()
    assert (stats.oldest_message_age_ms, stats.longest_wait_ms) == (0, 120_000)
    assert mq.history().longest_wait_ms[-1] == 120_000


def test_kept_failure_groups_show_each_change_immediately(world, monkeypatch):
    monkeypatch.setattr(failure_groups, "_MIN_KEPT_MESSAGES", 0)
    mq = world.mq

    def groups():
        return {each.error_type: (each.dead, each.retrying) for each in mq.failure_groups()}

    mq.create_queue("q")
    mq.create_queue("gap")
    for name in "abc":
        mq.enqueue("q", id=name)
        mq.receive("q")[0].reject(reason="First")
        mq.send_batch("gap", ["x"] * 40)
    assert groups() == groups() == {"First": (3, 0)}
    world.clock.advance(1)
    mq.retry_job("a")
    mq.receive("q")[0].reject(reason="Second")
    assert groups() == {"First": (2, 0), "Second": (1, 0)}
    mq.retry_job("c")
    assert groups() == {"First": (1, 0), "Second": (1, 0)}
    mq.receive("q")[0].abandon(error="Third")
    assert groups() == {"First": (1, 0), "Second": (1, 0), "Third": (0, 1)}
    mq.receive("q")[0].reject()
    mq.retry_job("c")
    mq.receive("q")[0].abandon(error="Fourth")
    assert groups() == {"First": (1, 0), "Second": (1, 0), "Fourth": (0, 1)}
    assert mq.failure_groups() == mq.failure_groups(fresh=True)


def test_the_lag_counts_from_when_a_message_became_due(world):
    mq = world.mq
    mq.create_queue("q")
    mq.send("q", "reminder", delay="1d")
    world.clock.advance(86_400_000)
    world.maintain()
    world.clock.advance(2_000)
    [stats] = mq.list_stats()
    assert (stats.oldest_message_age_ms, stats.lag_ms) == (86_402_000, 2_000)
    assert stats.longest_wait_ms == 2_000
