"""The round trips and locks of stored values, and the round trips of a bulk enqueue."""

from __future__ import annotations

from contextlib import nullcontext

import psycopg
import pytest

import mqlite
from mqlite.engine.jobs import job_tracking
from mqlite.stores.postgres import store
from mqlite.stores.postgres.location import parse_location
from stores.postgres.test_open_transactions import connect, mq, own, url
from support import postgres
from support.patience import eventually, start
from support.pooler import pooler

__all__ = ["mq", "own", "url"]


@pytest.fixture
def count_trips(mq, monkeypatch):
    trips, wait = [], psycopg.Connection.wait
    monkeypatch.setattr(store, "REPLAN_S", float("inf"))
    monkeypatch.setattr(
        mq.core.store, "publish_effects", lambda _: None
    )  # Another thread notifies.
    monkeypatch.setattr(
        psycopg.Connection, "wait", lambda *a, **k: trips.append(1) or wait(*a, **k)
    )

    def count(call, *args, **kwargs) -> int:
        trips.clear()
        call(*args, **kwargs)
        return len(trips)

    return count


def until_a_session_waits(url):
    eventually(lambda: postgres.rows(url, "SELECT 1 FROM pg_locks WHERE NOT granted"))


def test_a_value_is_read_or_set_in_one_round_trip(mq, count_trips) -> None:
    known = {"k": mq.set_value("k", "first")}
    assert count_trips(mq.set_value, "new", "x") == 1
    assert count_trips(mq.set_value, "k", "second") == 1
    assert count_trips(mq.get_values, ["k", "new", "missing"]) == 1
    assert count_trips(mq.get_values, ["k"], known=known) == 1
    assert count_trips(mq.append_item, "k", "item") == 2
    assert mq.get_values(["k"], known=known)["k"].data == b"second"


def test_new_plain_jobs_are_not_read_back(mq, monkeypatch) -> None:
    read, find_jobs = [], job_tracking.find_jobs
    monkeypatch.setattr(
        job_tracking, "find_jobs", lambda tx, ids: read.extend(ids) or find_jobs(tx, ids)
    )
    plain = [mqlite.job("q"), mqlite.job("q", delay="1h")]
    assert [job.state for job in mq.enqueue_batch(plain)] == ["queued", "scheduled"]
    assert read == []
    jobs = mq.enqueue_batch([plain[0], mqlite.job("q")])
    assert [job.duplicate for job in jobs] == [True, False]
    assert read == [job.id for job in jobs]


@pytest.mark.parametrize("exists", [False, True])
def test_a_set_waits_for_the_lock_of_its_row(mq, own, url, exists) -> None:
    if exists:
        mq.set_value("k", "old")
    mq.join(own).append_item("k", "item")
    held = mq.join(own).set_value("k", "held")
    mq.set_value("other", "x")
    setting = start(mq.set_value, "k", "new")
    until_a_session_waits(url)
    own.commit()
    assert setting.result() > held
    value = mq.get_values(["k"])["k"]
    assert (value.data, value.item_count) == (b"new", 1)


def test_only_one_of_two_writers_creates_a_key(mq, own, url) -> None:
    mq.join(own).set_value("k", "first", if_version=0)
    second = start(mq.set_value, "k", "second", if_version=0)
    until_a_session_waits(url)
    own.commit()
    with pytest.raises(mqlite.VersionConflict):
        second.result()
    with pytest.raises(mqlite.VersionConflict):
        mq.join(own).set_value("missing", "x", if_version=7)
    own.commit()
    assert postgres.rows(url, "SELECT data FROM mqlite_values") == [(b"first",)]


@pytest.mark.parametrize("how", ["direct", "pooler", "old libpq"])
def test_calls_on_a_locked_table_give_up(url, monkeypatch, how) -> None:
    if how == "old libpq":
        monkeypatch.setattr(psycopg.capabilities, "has_pipeline", lambda: False)
    with pooler() if how == "pooler" else nullcontext() as pooled:
        url = f"{pooled}schema=locked_values" if pooled else url
        location = parse_location(url)
        with mqlite.open(url) as mq, psycopg.connect(url.rpartition("schema=")[0][:-1]) as holder:
            mq.set_value("k", "old")
            holder.execute(f"LOCK TABLE {location.schema}.mqlite_values")
            calls = [start(mq.get_values, ["k"]), start(mq.set_value, "k", "new")]
            for call in calls:
                with pytest.raises(mqlite.Unavailable) as caught:
                    call.result()
                assert caught.value.reason == "database_locked"
            holder.rollback()
            assert mq.get_values(["k"])["k"].data == b"old"


def test_a_set_waits_while_all_writers_are_locked_out(mq, own, url) -> None:
    own.execute(f"LOCK TABLE {parse_location(url).schema}.mqlite_catalog IN EXCLUSIVE MODE")
    setting = start(mq.set_value, "k", "x")
    until_a_session_waits(url)
    assert mq.get_values(["k"]) == {}
    own.rollback()
    version = setting.result()
    assert mq.get_values(["k"])["k"].version == version


def test_a_delete_keeps_the_list_of_a_key_that_is_created_meanwhile(mq, own, url) -> None:
    mq.append_item("old", "item")
    mq.join(own).set_value("old", "held")
    with connect() as other:
        deleting = start(mq.join(other).delete_values, ["old", "new"])
        until_a_session_waits(url)
        mq.append_item("new", "kept")  # The waiting statement cannot see this row.
        own.commit()
        deleting.result()
    assert mq.get_values(["old", "new"]).keys() == {"new"}
    assert postgres.rows(url, "SELECT data FROM mqlite_value_items") == [(b"kept",)]


def test_values_are_written_after_a_restart_of_the_server(mq) -> None:
    mq.set_value("k", "old")
    postgres.restart()
    mq.set_value("k", "new")
    assert mq.get_values(["k"])["k"].data == b"new"
