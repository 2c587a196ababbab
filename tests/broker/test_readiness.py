"""`/readyz` follows the database server, without any traffic. Polls run only in real time."""

import time
from contextlib import contextmanager

import psycopg
import pytest

import mqlite
from broker.support import Api
from support import libsql, postgres
from support.patience import eventually
from support.pooler import only_session_taken, pooler
from support.relay import Relay

pytestmark = pytest.mark.realtime


@contextmanager
def broker(database, *, has_receiver=False):
    with mqlite.open(database) as mq, mq.serving(tokens="off") as url:
        mq.create_queue("q")
        if has_receiver:  # The polls then have a connection of their own.
            mq.receive("q", wait="100ms")
        yield lambda path="/readyz": Api(url, None).request("GET", path).status


def expect_outage(probe):
    began = time.monotonic()
    eventually(lambda: probe() == 503)
    assert 8 < time.monotonic() - began < 13
    assert probe("/livez") == probe("/healthz") == 200


def expect_to_stay_ready(probe):
    for _ in range(26):
        time.sleep(0.5)
        assert probe() == 200


@pytest.mark.parametrize("has_receiver", [False, True])
def test_a_silent_postgresql_is_not_ready_until_it_is_back(has_receiver):
    with (
        Relay(postgres.fresh_schema()) as relay,
        broker(relay.url, has_receiver=has_receiver) as probe,
    ):
        relay.go_silent(for_good=True)
        expect_outage(probe)
        relay.carries_new = True
        eventually(lambda: probe() == 200)


def test_a_pooler_whose_server_has_stopped_is_not_ready():
    with pooler(server_login_retry=1) as url, broker(f"{url}schema=readiness") as probe:
        with postgres.stopped():
            expect_outage(probe)
            assert {time.sleep(0.02) or probe() for _ in range(200)} == {503}
        eventually(lambda: probe() == 200)


@pytest.mark.parametrize("query_wait_timeout", [120, 2])
def test_a_full_pooler_stays_ready(query_wait_timeout):
    with (
        pooler(1, query_wait_timeout=query_wait_timeout) as url,
        broker(f"{url}schema=readiness") as probe,
        only_session_taken(url),
    ):
        expect_to_stay_ready(probe)


def test_a_stopped_libsql_is_not_ready_until_it_is_back(tmp_path):
    with libsql.sqlite_server(tmp_path / "mq.db") as server, broker(server.url) as probe:
        server.shutting_down = True
        expect_outage(probe)
        server.shutting_down = False
        eventually(lambda: probe() == 200)


def test_a_locked_table_stays_ready():
    url = postgres.fresh_schema()
    with broker(url) as probe, postgres.messages_locked(url, "ACCESS EXCLUSIVE"):
        expect_to_stay_ready(probe)


def test_a_server_at_its_connection_limit_stays_ready():
    with psycopg.connect(postgres.server(), autocommit=True) as admin:
        admin.execute("CREATE ROLE crowded LOGIN")
        admin.execute("CREATE DATABASE crowded OWNER crowded")
        with broker(f"{postgres.server()}&dbname=crowded&user=crowded") as probe:
            admin.execute("ALTER ROLE crowded CONNECTION LIMIT 0")
            admin.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'crowded'"
            )
            expect_to_stay_ready(probe)
            admin.execute("ALTER ROLE crowded CONNECTION LIMIT -1")
