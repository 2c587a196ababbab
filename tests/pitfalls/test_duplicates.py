"""Avoiding lost and duplicate work."""

import sqlite3
from contextlib import closing

import pytest

import mqlite
from mqlite import testing


@pytest.mark.parametrize(("joined", "jobs"), [(False, 1), (True, 0)])
def test_a_job_outlives_a_rollback_unless_it_joins_the_transaction(tmp_path, joined, jobs):
    app, path = mqlite.App(), tmp_path / "app.db"
    confirm = app.task(lambda: None, name="confirm")
    with (
        testing.open_file(path) as mq,
        testing.open_app(app, mq),
        closing(sqlite3.connect(path)) as connection,
    ):
        connection.execute("BEGIN")
        (confirm.using(on=connection) if joined else confirm).enqueue()
        connection.rollback()
        assert len(mq.list_jobs()) == jobs


@pytest.mark.parametrize(
    ("settings", "ids", "stored"),
    [
        ({}, ["order-7", "order-7", "order-8"], 3),
        ({"dedup_window": "1h"}, ["", "", ""], 1),
        ({"dedup_window": "1h"}, ["order-7", "order-7", "order-8"], 2),
    ],
)
def test_deduplication_needs_both_a_window_and_ids(mq, settings, ids, stored):
    mq.create_queue("payments", **settings)
    for message_id in ids:
        mq.send("payments", "pay 10", message_id=message_id)
    assert mq.stats("payments").active == stored


@pytest.mark.parametrize(("options", "duplicate"), [({}, False), ({"retain": "30d"}, True)])
def test_an_id_prevents_a_repeat_only_while_the_job_is_retained(app, options, duplicate):
    pay = app.task(lambda: None, name="pay", **options).using(id="expense-7")
    pay.enqueue().result()
    testing.later(app, "23h")
    assert pay.enqueue().duplicate
    testing.later(app, "2h")
    assert pay.enqueue().duplicate is duplicate


def test_the_id_of_a_canceled_job_swallows_a_call_with_other_arguments(app):
    calls = []

    @app.task
    def remind(hour: int):
        calls.append(hour)

    @app.task
    def invoice():
        calls.append("invoice")

    remind.using(id="booking-7").enqueue(9).cancel()
    assert remind.using(id="booking-7").enqueue(10).duplicate
    testing.work(app)
    assert calls == []

    assert not remind.using(id="remind-7-v2").enqueue(10).duplicate
    assert not invoice.using(id="invoice-7-v1").enqueue().duplicate
    testing.work(app)
    assert calls == [10, "invoice"]


@pytest.mark.parametrize(("debounce", "expected"), [(None, ["old"]), ("1s", ["old", "new"])])
def test_unique_drops_a_change_that_comes_during_the_run(app, debounce, expected):
    document, indexed = {"text": "old"}, []

    @app.task(unique=True, debounce=debounce)
    def index():
        indexed.append(document["text"])
        if document["text"] == "old":
            document["text"] = "new"
            index.enqueue()

    index.enqueue().result()
    testing.later(app, "1m")
    testing.work(app)
    assert indexed == expected
