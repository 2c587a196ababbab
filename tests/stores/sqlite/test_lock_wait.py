"""Waiting for another connection's write lock."""

import sqlite3
from contextlib import closing
from itertools import count

import mqlite
from mqlite.stores.sqlite.write import lock_wait


def test_a_send_keeps_waiting_when_the_system_clock_is_set_back(tmp_path, monkeypatch):
    path = tmp_path / "mq.db"
    with (
        mqlite.open(path, clock=mqlite.ManualClock()) as mq,
        closing(sqlite3.connect(path, check_same_thread=False)) as other,
    ):
        mq.create_queue("q")
        other.execute("BEGIN IMMEDIATE")
        readings = count()

        def falling_time_ms():
            reading = next(readings)
            if reading == 5:
                other.rollback()
            return 1_800_000_000_000 - 1000 * reading

        monkeypatch.setattr(lock_wait, "_epoch_ms", falling_time_ms)
        mq.send("q", "x")
        assert mq.stats("q").total == 1
