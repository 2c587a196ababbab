"""A web process starts, reports its health and stops while PostgreSQL is in trouble."""

import asyncio
import threading
from contextlib import ExitStack, contextmanager, nullcontext
from time import monotonic

import psycopg
import pytest

import mqlite
from mqlite.stores.postgres.location import parse_location
from receiver.test_background import subscribed
from support import postgres
from support.patience import PATIENCE_S, eventually
from support.pooler import only_session_taken, pooler
from support.relay import Relay

pytestmark = pytest.mark.realtime


def test_a_block_begins_in_an_outage_and_never_connects_on_the_loop():
    url, threads, seen = postgres.fresh_schema(), set(), []
    workers = subscribed(lambda message: seen.append(message.text))

    def connect():
        threads.add(threading.current_thread())
        return mqlite.open(relay.url)

    async def serve(app):
        async with app.amq, workers.background(app.amq) as consumers:
            assert (consumers.healthy, seen) == (True, [])
            relay.carries_new = True
            await asyncio.to_thread(eventually, lambda: seen)

    with mqlite.open(url) as mq, Relay(url) as relay:
        workers.prepare(mq)
        mq.publish("orders", "placed")
        relay.go_silent(for_good=True)
        asyncio.run(serve(mqlite.App(connect)))
    assert threading.current_thread() not in threads


@pytest.mark.filterwarnings("ignore:some handlers had not finished")
def test_a_silent_server_delays_the_end_by_at_most_ten_seconds():
    async def serve(app):
        async with app.amq, subscribed(hang_up, concurrency=2).background(app.amq):
            await app.amq.publish("orders", "placed")
            published.set()
            await asyncio.to_thread(relay.went_silent.wait)
            began = monotonic()
        return monotonic() - began

    def hang_up(_):
        published.wait()
        relay.go_silent(for_good=True)

    published, before = threading.Event(), {*threading.enumerate()}
    with Relay(postgres.fresh_schema()) as relay:
        assert asyncio.run(serve(mqlite.App(relay.url))) < 10
    eventually(lambda: not any("mqlite" in each.name for each in {*threading.enumerate()} - before))


def test_a_slow_server_still_gets_the_last_outcome():
    def slow_down(_):
        relay.request_delay_s = 1.5
        raise mqlite.Reject("invalid")

    url = postgres.fresh_schema()
    with Relay(url) as relay, mqlite.open(relay.url) as mq, mqlite.open(url) as direct:
        with subscribed(slow_down).background(mq):
            direct.publish("orders", "placed", group_id="ada")
            eventually(lambda: relay.request_delay_s)
        relay.request_delay_s = 0
        assert direct.stats("billing").dead_lettered == 1


def test_a_locked_table_still_gets_the_last_outcome():
    def migrate(_):
        migration.enter_context(postgres.messages_locked(url, "ACCESS EXCLUSIVE"))
        end_of_migration.start()

    url = postgres.fresh_schema()
    with mqlite.open(url) as mq, ExitStack() as migration:
        end_of_migration = threading.Timer(12, migration.close)
        with subscribed(migrate).background(mq):
            mq.publish("orders", "placed")
            eventually(end_of_migration.is_alive)
        end_of_migration.join()
        assert mq.stats("billing").total == 0


@contextmanager
def through_pooler(url, **settings):
    """Yields the URL of a pooler with one session, and that of the queue behind it."""
    with pooler(1, **settings) as pooled:
        yield pooled, f"{pooled}schema={parse_location(url).schema}"


@pytest.mark.parametrize(
    ("is_async", "query_wait_timeout"), [(False, 120), (True, 120), (False, 2)]
)
def test_a_full_pooler_still_gets_every_outcome(is_async, query_wait_timeout):
    def handle(message):
        handled.append(message.seq_number)
        assert is_full.wait(PATIENCE_S)

    def fill_the_pool():
        eventually(lambda: len(handled) == 40)
        crowd.enter_context(only_session_taken(pooled))
        end_of_crowd.start()
        is_full.set()

    def serve():
        with mqlite.open(pooled_queue) as mq, workers.background(mq):
            fill_the_pool()

    async def serve_async():
        app = mqlite.App(pooled_queue)
        async with app.amq, workers.background(app.amq):
            await asyncio.to_thread(fill_the_pool)

    url, handled, is_full = postgres.fresh_schema(), [], threading.Event()
    workers = subscribed(handle, concurrency=40)
    with (
        mqlite.open(url) as direct,
        through_pooler(url, query_wait_timeout=query_wait_timeout) as (pooled, pooled_queue),
        ExitStack() as crowd,
    ):
        end_of_crowd = threading.Timer(14, crowd.close)  # That outlasts a whole check.
        workers.prepare(direct)
        direct.publish_batch("orders", ["placed"] * 40)
        asyncio.run(serve_async()) if is_async else serve()
        left = direct.stats("billing").total
        end_of_crowd.join()
    assert (len(handled), left) == (40, 0)


def test_closing_next_to_a_full_pooler_writes_the_buffered_publishes():
    url = postgres.fresh_schema()
    with mqlite.open(url) as direct, through_pooler(url) as (pooled, queue), ExitStack() as crowd:
        direct.subscribe("audit", "log")
        end_of_crowd = threading.Timer(6, crowd.close)
        with mqlite.open(queue) as mq:
            mq.publish("audit", "started")
            crowd.enter_context(only_session_taken(pooled))
            end_of_crowd.start()
            mq.publish_batch("audit", ["stopping"] * 100, wait=False)
        logged = direct.stats("log").total
        end_of_crowd.join()
    assert logged == 101


@pytest.mark.parametrize("is_pooled", [False, True])
def test_a_restarting_server_still_gets_the_last_outcome(is_pooled):
    def restart(_):
        outage.enter_context(postgres.stopped())
        end_of_outage.start()

    url = postgres.fresh_schema()
    way = through_pooler(url, server_login_retry=1) if is_pooled else nullcontext((url, url))
    with way as (_, url), mqlite.open(url) as mq, ExitStack() as outage:
        end_of_outage = threading.Timer(10, outage.close)
        workers = subscribed(restart)
        workers.prepare(mq)
        mq.publish("orders", "placed")
        with workers.background(mq):
            eventually(end_of_outage.is_alive)
        end_of_outage.join()
        assert mq.stats("billing").total == 0


def test_a_block_is_unhealthy_while_its_login_stays_refused():
    url = postgres.fresh_schema().replace("user=postgres", "user=rotated")
    with psycopg.connect(postgres.server(), autocommit=True) as admin:
        admin.execute("CREATE ROLE rotated LOGIN SUPERUSER")
        with mqlite.open(url) as mq, subscribed().background(mq) as consumers:
            admin.execute("ALTER ROLE rotated NOLOGIN")
            admin.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'rotated'"
            )
            assert consumers.healthy
            eventually(lambda: not consumers.healthy)
            admin.execute("ALTER ROLE rotated LOGIN")
            eventually(lambda: consumers.healthy)
