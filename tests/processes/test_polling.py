"""How often a process polls for the write lock, and for the commit of an application."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

import mqlite
from mqlite.stores.sqlite import process_watcher
from mqlite.stores.sqlite.write import lock_wait
from support import insight
from support.patience import eventually, start


class Holder:
    """Holds the write lock, and replaces the time of the writer that waits: each pause takes a
    quarter of a second. It commits and begins again at `commits`, and lets go after 30 seconds."""

    def __init__(self, connection, commits):
        self.connection = connection
        self.commits = commits
        self.now = 0.0
        self.pauses = {}
        connection.execute("CREATE TABLE orders (id)")
        connection.execute("BEGIN IMMEDIATE")

    def monotonic(self):
        return self.now

    def time_ns(self):
        return int((1000 + self.now) * 1e9)

    def sleep(self, seconds):
        self.pauses[self.now] = seconds
        self.now += 0.25
        if self.now in self.commits:
            self.connection.executescript("INSERT INTO orders VALUES (1); BEGIN IMMEDIATE")
        if self.now == 30:
            self.connection.commit()

    def quick(self):
        """The whole seconds at which the writer polled again within a millisecond."""
        return [second for second in range(30) if self.pauses[second] < 0.001]


@pytest.mark.parametrize(
    ("commits", "quick"),
    [
        pytest.param([], [0, 1], id="one transaction"),
        pytest.param([5], [0, 1, *range(5, 15)], id="two transactions"),
        pytest.param(range(1, 30, 3), list(range(30)), id="a series"),
    ],
)
def test_a_writer_polls_quickly_only_while_it_expects_a_gap(mq, path, monkeypatch, commits, quick):
    with closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as own:
        holder = Holder(own, commits)
        monkeypatch.setattr(lock_wait, "time", holder)
        mq.send("q", "x")
    assert holder.quick() == quick
    assert max(holder.pauses.values()) <= 0.01
    assert mq.stats("q").total == 1


def test_a_quiet_receiver_keeps_polling_for_an_announced_commit(path, monkeypatch):
    """The transaction outlasts the quick polls, and a receiver that rested would never look again."""
    monkeypatch.setattr(process_watcher, "FAST_POLL_DURATION_S", 0)
    monkeypatch.setattr(process_watcher, "_IDLE_AFTER_S", 0)
    monkeypatch.setattr(process_watcher, "_IDLE_SLOWDOWN_FACTOR", 10_000)
    with mqlite.open(path) as mq, closing(sqlite3.connect(path)) as connection:
        mq.create_queue("q")
        watch = mq.core.store._process_watcher
        receiving = start(mq.receive, "q", wait="20s")
        eventually(lambda: watch._schedule.is_idle)
        mqlite.outbox(connection).send("q", "x")
        eventually(lambda: watch._schedule.interval_s() == process_watcher.POLL_INTERVAL_S)
        connection.commit()
        assert [message.text for message in receiving.result()] == ["x"]
        eventually(lambda: watch._schedule.interval_s() > process_watcher.POLL_INTERVAL_S)


def test_every_process_stops_its_quick_polls_once_the_transaction_has_ended(path, monkeypatch):
    """Only one of them collects the send's effects."""
    monkeypatch.setattr(process_watcher, "FAST_POLL_DURATION_S", 1000)
    with (
        mqlite.open(path) as first,
        mqlite.open(path) as second,
        closing(sqlite3.connect(path)) as connection,
    ):
        first.create_queue("q")
        schedules = [mq.core.store._process_watcher._schedule for mq in (first, second)]
        receiving = [start(mq.receive, "q", wait="20s") for mq in (first, second)]
        eventually(lambda: all(insight.asleep(mq.core.store) for mq in (first, second)))
        mqlite.outbox(connection).send_batch("q", ["x", "y"])
        eventually(lambda: all(each.interval_s() < 0.01 for each in schedules))
        connection.commit()
        for each in receiving:
            each.result()[0].complete()
        eventually(
            lambda: first.send("q", "z") and all(each.interval_s() > 0.01 for each in schedules)
        )
