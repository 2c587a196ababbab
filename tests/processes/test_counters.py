"""Counters and charts cover all processes of a file."""

from __future__ import annotations

import mqlite
from mqlite.stores.sqlite.processes import counters


def counts(mq, queue="q"):
    return {m.event: m.count for m in mq.observe().messages if m.queue == queue and m.count}


def writes(mq):
    [found] = [
        each.count
        for each in mq.observe().storage.operations
        if (each.operation, each.outcome) == ("write", "ok")
    ]
    return found


def test_every_process_reports_the_work_of_all_also_of_those_that_ended(mq, path, other):
    mq.send("q", "x")
    for number in range(1, 4):
        visitor = other().open()
        visitor.run("mq.send_batch('q', ['a', 'b']); mq.receive('q')[0].complete()")
        visitor.run("mq.close()") if number == 2 else visitor.kill()
        assert counts(mq) == {"enqueued": 1 + 2 * number, "delivered": number, "completed": number}
    with mqlite.open(path) as newcomer:
        newcomer.send("q", "x")
        assert counts(newcomer) == counts(mq) == {"enqueued": 8, "delivered": 3, "completed": 3}
        assert newcomer.observe().started_at_ms == mq.observe().started_at_ms


def test_a_brokers_metrics_and_charts_include_other_processes(mq, other):
    before = writes(mq)
    other().open().run("for _ in range(50): mq.send('q', 'x')")
    assert writes(mq) >= before + 50
    with mq.serving(tokens=["a-token"]) as url, mqlite.connect(url, token="a-token") as client:
        assert counts(client) == {"enqueued": 50}
        assert sum(client.history().enqueued) == 50


def test_counters_begin_at_zero_when_no_process_had_the_file_open(path, other):
    first = other().open()
    first.run("mq.create_queue('q'); mq.send('q', 'x')")
    first.kill()
    with mqlite.open(path) as mq:
        assert counts(mq) == {}


def test_short_lived_queues_do_not_fill_the_disk(mq, path, monkeypatch):
    monkeypatch.setattr(counters, "_MAX_RECORDS", 64)
    with mqlite.open(path) as observer:
        for number in range(200):
            mq.create_queue(f"q{number}")
            mq.send_batch(f"q{number}", ["a", "b"])
            assert counts(observer, f"q{number}") == {"enqueued": 2}
            mq.delete_queue(f"q{number}", discard_messages=True)
    assert path.with_name("mq.db-p0").stat().st_size == 64 * 256


def test_a_call_survives_a_close_while_its_counter_is_created(mq, monkeypatch):
    map_file = counters.SharedCounters._map

    def map_and_detach(self, *arguments):
        map_file(self, *arguments)
        self.detach()

    monkeypatch.setattr(counters.SharedCounters, "_map", map_and_detach)
    monkeypatch.setattr(counters, "_INITIAL_RECORDS", 2)
    for number in range(80):
        mq.create_queue(f"q{number}")
        mq.send(f"q{number}", "x")
    assert mq.stats("q79").total == 1
