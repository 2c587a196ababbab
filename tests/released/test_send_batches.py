"""The async client's batches with a released broker, and a released client's with this broker."""

import os
import subprocess
import sys
from contextlib import ExitStack

import psycopg
import pytest

import mqlite
from released.test_rollback import is_listening, source_of
from support import postgres
from support.external import free_port
from support.patience import PATIENCE_S, eventually

pytestmark = pytest.mark.realtime

PUBLISHER = """
import asyncio, sys, mqlite

async def publish():
    async with mqlite.AsyncClient(sys.argv[1]) as mq:
        calls = (mq.publish("scans", str(n), group_id=f"g{n % 128}") for n in range(256))
        await asyncio.gather(*calls)

async def main():
    await asyncio.gather(*(publish() for _ in range(int(sys.argv[2]))))

asyncio.run(main())
"""


@pytest.fixture
def url():
    url = postgres.fresh_schema()
    with mqlite.open(url) as mq:
        for number in range(5):
            mq.subscribe("scans", f"service-{number}")
    return url


@pytest.fixture
def start_publisher(url):
    """Starts a broker and a publisher of the given releases. None stands for this version."""

    def start(release, *arguments):
        path = str(source_of(release)) if release else ""
        variables = {"PYTHONPATH": path, "MQLITE_DB": url, "MQLITE_TOKENS": "off"}
        process = subprocess.Popen([sys.executable, *arguments], env=os.environ | variables)
        stack.callback(stack.enter_context(process).kill)
        return process

    def start_publisher(client, broker, client_count):
        port = free_port()
        start(broker, "-m", "mqlite", "serve", "--addr", f"127.0.0.1:{port}")
        eventually(lambda: is_listening(port))
        return start(client, "-c", PUBLISHER, f"http://127.0.0.1:{port}", str(client_count))

    with ExitStack() as stack:
        yield start_publisher


@pytest.mark.parametrize(("client", "broker"), [("0.7.0", None), ("0.8.0", None), (None, "0.7.0")])
def test_batches_for_the_same_groups_stay_whole(url, start_publisher, client, broker):
    assert start_publisher(client, broker, client_count=4).wait(PATIENCE_S) == 0
    sql = "SELECT count(*), count(DISTINCT xmin::text) FROM mqlite_messages"
    assert postgres.rows(url, sql) == [(5 * 4 * 256, 4)]


@pytest.mark.parametrize(("client", "broker"), [("0.8.0", None), (None, "0.8.0")])
def test_a_held_group_waits_alone_and_keeps_its_order(url, start_publisher, client, broker):
    server, _, schema = url.rpartition("&schema=")
    with mqlite.open(url) as mq, psycopg.connect(server) as own:
        mqlite.outbox(own, schema=schema).publish("scans", "own", group_id="g7")
        publisher = start_publisher(client, broker, client_count=1)
        eventually(lambda: mq.stats("service-0").total == 254)
        own.commit()
        assert publisher.wait(PATIENCE_S) == 0
        messages = mq.peek("service-0", max_messages=1000)
    assert [each.text for each in messages if each.group_id == "g7"] == ["own", "7", "135"]
