"""Using queues and topics."""

import pytest

import mqlite
from mqlite import testing


@pytest.mark.parametrize(("settings", "repeats"), [({}, 1), ({"lock_duration": "5m"}, 0)])
def test_a_received_message_returns_after_30_seconds(mq, settings, repeats):
    mq.create_queue("videos", **settings)
    mq.send("videos", "a")
    assert len(mq.receive("videos")) == 1
    testing.later(mq, "29s")
    assert mq.receive("videos") == []
    testing.later(mq, "2s")
    assert len(mq.receive("videos")) == repeats


@pytest.mark.parametrize(("settings", "dead"), [({}, 0), ({"max_counts": "deliveries"}, 1)])
def test_snoozes_use_up_attempts_only_if_deliveries_count(mq, settings, dead):
    mq.create_queue("exports", **settings)
    mq.send("exports", "a")
    for _ in range(12):
        testing.drain(mq, "exports", lambda _: mqlite.Snooze("1m"))
        testing.later(mq, "1m")
    assert mq.stats("exports").dead_lettered == dead


@pytest.mark.parametrize("prepared", [False, True])
def test_a_subscriber_misses_what_is_published_before_it_is_prepared(mq, prepared):
    mq.subscribe("orders", "audit")
    workers = mqlite.Workers()
    workers.subscriber("orders", "billing")(lambda _: None)
    if prepared:
        workers.prepare(mq)
    mq.publish("orders", "a")
    assert testing.work(mq, workers)["billing"].completed == int(prepared)


@pytest.mark.parametrize(
    ("total", "matches"), [("body_json.total", 0), ("(body_json.total ?? 0)", 1)]
)
def test_a_filter_that_compares_a_missing_field_skips_the_message(mq, total, matches):
    mq.subscribe("orders", "review", expr=f"{total} > 100 || body_json.suspect == true")
    mq.publish("orders", json={"suspect": True})
    assert mq.stats("review").active == matches


@pytest.mark.parametrize(("options", "kept"), [({}, 0), ({"update": False}, 1)])
def test_an_old_worker_restores_its_filter_if_no_new_one_runs(mq, options, kept):
    old, new = mqlite.Workers(), mqlite.Workers()
    old.subscriber("orders", "billing", expr='subject == "placed"', **options)(lambda _: None)
    new.subscriber("orders", "billing", expr='subject != ""', **options)(lambda _: None)
    old.prepare(mq)
    new.prepare(mq)
    testing.work(mq, old)
    mq.publish("orders", "a", subject="refunded")
    assert mq.stats("billing").active == kept
