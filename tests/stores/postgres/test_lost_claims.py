"""A claim whose response is lost uses no attempt, and a lease that a caller has is never released."""

import asyncio
from contextlib import ExitStack

import psycopg
import pytest

import mqlite
from mqlite.clock import ManualClock
from mqlite.engine.messages import undo_claims
from mqlite.stores import remote
from support import postgres
from support.patience import PATIENCE_S, eventually, start
from support.relay import Relay

LOST = "the lost one"
TOKEN = "mqk_lost"


@pytest.fixture
def url():
    return postgres.fresh_schema()


@pytest.fixture
def relay(url):
    with Relay(url) as relay:
        yield relay


@pytest.fixture
def mq(relay):
    """A handle behind the relay. Its queue `q` allows one attempt."""
    with mqlite.open(relay.url, clock=ManualClock()) as mq:
        mq.create_queue("q", max_delivery_count=1, lock_duration="1m")
        yield mq


@pytest.fixture
def undos(monkeypatch):
    """The arguments of each undo that has been prepared."""
    calls, undo = [], undo_claims.undo_lost_leasing
    monkeypatch.setattr(
        undo_claims, "undo_lost_leasing", lambda *args: calls.append(args) or undo(*args)
    )
    return calls


@pytest.fixture
def short_retries(monkeypatch):
    """Makes the store give up after its first retries."""
    monkeypatch.setattr(remote.RemoteStore.run, "__defaults__", (0.3, None))


def attempts(messages):
    return [(message.text, message.delivery_count) for message in messages]


@pytest.mark.parametrize("max_messages", [1, 3])
@pytest.mark.parametrize("attempt_id", ["", "mine"])
def test_the_retry_gets_the_same_messages_on_their_first_attempt(
    mq, relay, max_messages, attempt_id
):
    bodies = [LOST, "b", "c"]
    mq.send_batch("q", ["held", *bodies])
    [held] = mq.receive("q")  # The clock stands still, so this lease has the same deadline.
    relay.lose_commit_of(LOST)
    received = mq.receive("q", max_messages=max_messages, attempt_id=attempt_id)
    assert relay.has_lost_commit
    assert attempts(received) == [(body, 1) for body in bodies[:max_messages]]
    for _ in range(5):  # No later undo takes a lease from its holder.
        mq.clock.advance(11_000)
        assert mq.stats("q").locked == 1 + max_messages
    assert all(each.ok for each in mq.complete_batch("q", [held, *received]))


def test_concurrent_async_receives_get_each_message_once(relay):
    async def main():
        async with await mqlite.open_async(relay.url, clock=ManualClock()) as mq:
            await mq.create_queue("q", max_delivery_count=1)
            await mq.send_batch("q", bodies)
            relay.lose_commit_of(LOST)
            batches = await asyncio.gather(*(mq.receive("q") for _ in bodies))
            return [message for batch in batches for message in batch]

    bodies = sorted(f"{LOST} {number}" for number in range(12))
    assert sorted(attempts(asyncio.run(main()))) == [(body, 1) for body in bodies]
    assert relay.has_lost_commit


def test_followers_are_released_with_their_head(mq, relay):
    mq.create_queue("groups", ordering_mode="group_fifo")
    mq.send_batch("groups", [mqlite.message(body, group_id="g") for body in (LOST, "next")])
    relay.lose_commit_of(LOST)
    request = mqlite.requests.receiving.Receive(queue="groups", max_messages=2, max_per_group=2)
    assert attempts(mq._receive(request)) == [(LOST, 1), ("next", 1)]


@pytest.mark.parametrize("way", ["direct", "broker"])
@pytest.mark.parametrize("count", [None, "attempts", "starts"])
def test_a_job_without_retries_runs_once(relay, way, count):
    with ExitStack() as stack:
        mq = stack.enter_context(mqlite.open(relay.url))
        if way == "broker":
            broker = stack.enter_context(mq.serving(tokens=[TOKEN]))
            mq = stack.enter_context(mqlite.connect(broker, token=TOKEN))
        app, runs = mqlite.App(mq), []
        stack.callback(app.close)
        rate = 2 if count == "starts" else 1  # The lost claim has counted as a start.
        limit = count and mqlite.limit("key", concurrency=1, rate=rate, per="1h", count=count)

        @app.task(name="charge", retries=0, limit=limit)
        def charge(invoice: str) -> None:
            runs.append(invoice)

        job = charge.enqueue(LOST)
        relay.lose_commit_of(LOST)
        running = start(app.run, handle_signals=False)
        try:
            job.result(timeout=PATIENCE_S)
        finally:
            app.stop()
            running.result()
    assert relay.has_lost_commit
    assert runs == [LOST]


@pytest.mark.usefixtures("short_retries")
@pytest.mark.parametrize("attempt_id", ["", "mine"])
def test_a_workers_lease_is_released_after_an_outage_that_outlasts_it(mq, relay, attempt_id):
    mq.send("q", LOST)
    request = mqlite.requests.receiving.Receive(
        queue="q", worker=True, receive_attempt_id=attempt_id
    )
    relay.lose_commit_of(LOST, then_refuse=True)
    with pytest.raises(mqlite.OutcomeUnknown):
        mq.do(request)
    with pytest.raises(mqlite.Unavailable):  # The pending undo puts no other call in doubt.
        mq.send("q", "never")
    mq.clock.advance(120_000)
    relay.refuses_new = False
    mq.maintain()
    assert attempts(mq._receive(request)) == [(LOST, 1)]


@pytest.mark.usefixtures("short_retries")
def test_an_idle_process_releases_its_lost_claim_after_an_outage(url, relay):
    with mqlite.open(relay.url) as mq, mqlite.open(url) as other:
        other.create_queue("q", max_delivery_count=1, lock_duration="1h")
        other.send("q", LOST)
        relay.lose_commit_of(LOST, then_refuse=True)
        with pytest.raises(mqlite.OutcomeUnknown):
            mq.receive("q", max_messages=2)
        relay.refuses_new = False
        eventually(lambda: other.stats("q").locked == 0)
        assert attempts(other.receive("q")) == [(LOST, 1)]


def test_a_claim_that_commits_after_its_retry_is_released_later(url, mq, relay):
    server, _, schema = url.rpartition("&schema=")
    mq.send("q", LOST)
    with psycopg.connect(server, autocommit=True) as admin:
        admin.execute(f"""
            SELECT pg_advisory_lock(119);
            CREATE FUNCTION {schema}.stall() RETURNS trigger LANGUAGE plpgsql
                SET lock_timeout = 0 AS 'BEGIN PERFORM pg_advisory_xact_lock(119); RETURN NULL; END';
            CREATE CONSTRAINT TRIGGER stall AFTER UPDATE ON {schema}.mqlite_messages
                INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION {schema}.stall()""")
        receiving = start(mq.receive, "q")
        eventually(lambda: admin.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount)
        relay.disconnect_clients()
        assert not receiving.result()
    eventually(lambda: mq.stats("q").locked == 1)
    mq.clock.advance(1_000)
    assert attempts(mq.receive("q")) == [(LOST, 1)]


def test_ordinary_claims_and_their_restarts_undo_nothing(url, mq, undos):
    mq.send_batch("q", ["x"] * 200)
    with mqlite.open(url, clock=mq.clock) as other:
        for number in range(100):
            # Each change makes the cache stale, and so restarts a claim that has a transaction.
            other.create_queue(f"other {number}")
            assert len(mq.receive("q", attempt_id=str(number)) + mq.receive("q")) == 2
    assert not mq.receive("q")
    assert mq.stats("q").locked == 200
    assert undos == []
