"""A call on a silent connection times out, but one that the server is working on does not."""

from contextlib import ExitStack, nullcontext

import psycopg
import pytest

import mqlite
from mqlite.clock import SystemClock
from mqlite.stores.postgres import silence
from mqlite.stores.postgres.connections import connect
from mqlite.stores.postgres.location import parse_location
from support import postgres
from support.patience import PATIENCE_S, start
from support.pooler import pooler
from support.relay import Relay


@pytest.fixture
def relay(monkeypatch):
    monkeypatch.setattr(silence, "SILENCE_BEFORE_CHECK_S", 0.3)
    with Relay(postgres.fresh_schema()) as relay:
        yield relay


@pytest.fixture
def late(monkeypatch, relay):
    """Noticing the silence takes longer than the timeout of a call, as it does by default."""
    monkeypatch.setattr(silence, "SILENCE_BEFORE_CHECK_S", 2.6)


def after_the_insert(part):
    """Selects the first request that contains `part`, once the message is on its way."""
    sent = bytearray()
    return lambda request: sent.extend(request) or (b"the body" in sent and part in request)


@pytest.mark.parametrize(
    ("options", "request_part", "loss"),
    [
        ({}, b"", "response"),
        ({"limit": mqlite.limit("k", concurrency=1)}, b"COMMIT", "request"),
    ],
)
def test_an_enqueue_is_retried_after_silence_and_stores_one_job(
    relay, late, options, request_part, loss
):
    with mqlite.open(relay.url, clock=SystemClock()) as mq:
        mq.create_queue("q")
        relay.go_silent_at(after_the_insert(request_part), loss)
        job = mq.enqueue("q", "the body", **options)
        assert relay.went_silent.is_set()
        assert not job.duplicate
        assert [each.id for each in mq.list_jobs()] == [job.id]


@pytest.mark.parametrize("window", ["10s", "1m"])
def test_a_send_is_retried_after_silence_only_well_within_its_dedup_window(relay, late, window):
    with mqlite.open(relay.url, clock=SystemClock()) as mq:
        mq.create_queue("q", dedup_window=window)
        relay.go_silent_at(after_the_insert(b"COMMIT"), "response")
        with pytest.raises(mqlite.OutcomeUnknown) if window == "10s" else nullcontext():
            mq.send("q", "the body")
        assert mq.stats("q").total == 1


def test_new_connections_try_the_last_working_host_first(relay):
    with Relay(postgres.server()) as dead:
        dead.go_silent(for_good=True)
        hosts = f"127.0.0.1:{dead.port},127.0.0.1:{relay.port}"
        url = f"postgresql://postgres@{hosts}/postgres?connect_timeout=2"
        with mqlite.open(f"{url}&schema={parse_location(relay.url).schema}") as mq:
            mq.create_queue("q")
            assert mq.examine() == []
        assert relay.accepted > 2
        assert dead.accepted == 1


@pytest.mark.realtime
def test_the_locks_of_a_silent_transaction_are_freed(relay):
    location = parse_location(relay.url)
    with ExitStack() as stack:
        silent = stack.enter_context(connect(location))
        silent.execute("BEGIN; SELECT pg_advisory_xact_lock(3917)")
        relay.go_silent()
        with pytest.raises(psycopg.OperationalError, match="not running the statement"):
            start(silent.execute, "SELECT 1").result()
        assert silent.closed
        other = stack.enter_context(connect(location))
        other.execute(f"SET lock_timeout = {PATIENCE_S * 1000:.0f}")
        other.execute("SELECT pg_advisory_xact_lock(3917)")


def test_a_call_ends_if_new_connections_are_silent_too(relay):
    with connect(parse_location(relay.url)) as silent:
        relay.go_silent(for_good=True)
        with pytest.raises(psycopg.OperationalError, match="accepts no new connection"):
            start(silent.execute, "SELECT 1").result()


@pytest.mark.realtime
def test_a_long_statement_and_a_pause_in_a_transaction_are_not_cut_off(relay):
    with mqlite.open(relay.url) as mq, connect(parse_location(relay.url)) as other:
        mq.create_queue("q")
        with mq.transaction() as transaction:
            transaction.send("q", "kept")
            assert other.execute("SELECT 7 FROM pg_sleep(3)").fetchall() == [(7,)]
        assert mq.stats("q").total == 1


@pytest.mark.realtime
def test_a_long_statement_behind_a_pooler_is_not_cut_off(monkeypatch):
    monkeypatch.setattr(silence, "SILENCE_BEFORE_CHECK_S", 0.3)
    with pooler() as url, connect(parse_location(f"{url}schema=public")) as connection:
        assert connection.execute("SELECT 7 FROM pg_sleep(3)").fetchall() == [(7,)]
