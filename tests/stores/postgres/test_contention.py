"""Idle processes do not all claim each message, and still take over from a busy or frozen one."""

from __future__ import annotations

from contextlib import ExitStack
from math import inf

import pytest

import mqlite
from mqlite.engine.effects import CountMessageEvent
from mqlite.stores.postgres import pool
from mqlite.stores.postgres.notifications import wakeups
from mqlite.stores.postgres.notifications.contention import ClaimContention
from mqlite.stores.waiters import Waiters
from support import insight, postgres
from support.patience import eventually, start

QUEUE = 7


class IdleFleet:
    """Twelve processes with one receiver each, on a simulated server that counts statements."""

    def __init__(self):
        self.now = self.ready = self.statements = 0
        self.codes = []
        self.processes = {}
        for _ in range(12):
            waiters = Waiters(mqlite.ManualClock())
            contention = ClaimContention(waiters, self.codes.append, lambda: self.now)
            self.processes[contention] = waiters, insight.add_receiver(waiters, QUEUE)

    def claim(self, process):
        self.statements += 1
        if self.ready:
            self.ready -= 1
            self.claimed_at = self.now
            process.on_commit([CountMessageEvent("delivered", QUEUE)])

    def send(self):
        """Returns how long the message waited."""
        self.now = sent_at = self.now + 0.2
        self.ready += 1
        self.codes.append(str(QUEUE))
        while True:
            while self.codes:
                code = self.codes.pop(0)
                self.statements += 1
                for process, (waiters, receiver) in self.processes.items():
                    process.on_notification([code])
                    if receiver.woken:
                        waiters.rearm(receiver)
                        self.claim(process)
            process = min(self.processes, key=lambda each: each.next_poll_at)
            if process.next_poll_at == inf:
                assert not self.ready
                return self.claimed_at - sent_at
            self.now = process.next_poll_at
            process.after_poll([QUEUE] * self.ready)
            self.claim(process)


@pytest.fixture
def fleet():
    fleet = IdleFleet()
    for _ in range(5):
        fleet.send()
    return fleet


def test_eleven_more_workers_cost_a_message_one_more_statement(fleet):
    fleet.statements = 0
    assert [fleet.send() for _ in range(100)] == [0] * 100
    assert fleet.statements == 100 * len(["notification", "claim", "announcement"])


def test_a_frozen_winner_delays_one_message_briefly(fleet):
    del fleet.processes[next(iter(fleet.processes))]
    assert 0 < fleet.send() <= 0.08
    assert fleet.send() == 0


def test_an_announcement_does_not_cancel_the_notification_of_a_second_message(fleet):
    *_, loser = fleet.processes
    for code in (f"{QUEUE}", f"{QUEUE}", f"={QUEUE}"):
        loser.on_notification([code])
    assert loser.next_poll_at < inf


@pytest.mark.parametrize(("is_own", "waits"), [(True, False), (False, True)])
def test_only_the_notifications_of_other_processes_count_as_lost_races(is_own, waits):
    process, (waiters, receiver) = IdleFleet().processes.popitem()
    process.on_commit([CountMessageEvent("delivered", QUEUE)])
    for _ in range(2):  # Each wakes the receiver, which finds nothing.
        process.on_notification([f"{QUEUE}"], is_own=is_own)
        assert receiver.woken
        waiters.rearm(receiver)
    process.on_notification([f"{QUEUE}"])
    assert (not receiver.woken, process.next_poll_at < inf) == (waits, waits)


def test_a_process_recognizes_its_own_notifications(monkeypatch):
    url, seen = postgres.fresh_schema(), []
    with mqlite.open(url) as mq, mqlite.open(url) as other:
        mq.create_queue("q")
        receiving = start(mq.receive, "q", wait=20)
        contention = mq.core.store._wakeups._contention
        monkeypatch.setattr(contention, "on_notification", lambda _, is_own: seen.append(is_own))
        eventually(lambda: mq.core.store.waiters.notify_other_processes(1) or True in seen)
        eventually(lambda: other.core.store.waiters.notify_other_processes(1) or False in seen)
        mq.send("q", "x")
        assert len(receiving.result()) == 1


def test_a_process_that_kept_losing_gets_a_message_without_the_regular_poll(monkeypatch):
    monkeypatch.setattr(wakeups, "_POLL_S", 600)
    url = postgres.fresh_schema()
    with ExitStack() as stack:
        sender, loser = (stack.enter_context(mqlite.open(url)) for _ in range(2))
        sender.create_queue("q")
        receiving = start(loser.receive, "q", wait=20)
        queue = loser.core.store._wakeups._contention._queues[1]

        def has_polled():
            sender.core.store.waiters.notify_other_processes(1)
            return queue.losses > 2

        eventually(has_polled)
        sender.send("q", "x")
        assert len(receiving.result()) == 1


def test_an_idle_child_of_a_worker_keeps_no_connection(monkeypatch):
    monkeypatch.setattr(pool, "_MAX_IDLE_S", 0)
    with mqlite.open(postgres.fresh_schema()) as mq:
        mq.core.store.delegate_maintenance()
        mq.create_queue("q")
        eventually(lambda: mq.core.store.pool_stats().open == 0)
        assert mq.send("q", "x") == 1
