"""A process with nothing to do leaves the server alone, so that a serverless database can suspend."""

import asyncio
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

import mqlite
from mqlite.stores.postgres import store
from support import postgres
from support.patience import PATIENCE_S, eventually, start
from support.relay import Relay

pytestmark = pytest.mark.slow


@pytest.fixture
def url(monkeypatch):
    monkeypatch.setattr(store, "IDLE_AFTER_S", 0.5)
    return postgres.fresh_schema()


@pytest.fixture
def mq(url):
    with mqlite.open(f"{url}&application_name=idle_sender") as mq:
        mq.create_queue("q")
        yield mq


def wait_until_disconnected(url):
    sessions = "SELECT pid FROM pg_stat_activity WHERE application_name = 'idle_sender'"
    eventually(lambda: not postgres.rows(url, sessions))


def test_the_next_send_sees_what_has_changed_meanwhile(url, mq):
    mq.subscribe("orders", "first")
    mq.publish("orders", "x")
    mq.send("q", "x")
    wait_until_disconnected(url)
    with mqlite.open(url) as other:
        other.subscribe("orders", "second")
        other.delete_queue("q", discard_messages=True)
    mq.publish("orders", "y")
    assert [each.text for each in mq.peek("second")] == ["y"]
    with pytest.raises(mqlite.NotFound):
        mq.send("q", "y")


def test_a_later_receiver_is_woken_and_the_process_becomes_idle_again(url, mq):
    for text in "ab":
        wait_until_disconnected(url)
        receiving = start(mq.receive, "q", wait="20s")
        with mqlite.open(url) as other:
            other.send("q", text, delay=2)
        [message] = receiving.result(PATIENCE_S)
        assert message.text == text
        message.complete()


def test_a_process_with_a_schedule_keeps_running_it(url, mq):
    mq.create_schedule("tick", queue="q", cron="@every 4s", body="x")
    eventually(lambda: postgres.rows(url, "SELECT seq FROM mqlite_messages"))


def leave_due_work(url, kind):
    """Another process leaves a message that only maintenance makes receivable."""
    with mqlite.open(url, clock=mqlite.ManualClock(1_600_000_000_000)) as other:
        other.send("q", "x", delay=5 if kind == "delayed" else 0)
        assert len(other.receive("q")) == (kind == "leased")


@pytest.mark.parametrize("kind", ["delayed", "leased"])
def test_the_next_receive_finds_what_has_become_due_meanwhile(url, mq, kind):
    assert mq.receive("q") == []
    wait_until_disconnected(url)
    leave_due_work(url, kind)
    assert [each.text for each in mq.receive("q")] == ["x"]


def test_so_does_an_async_receive(url):
    async def receive():
        async with await mqlite.open_async(f"{url}&application_name=idle_sender") as mq:
            await mq.create_queue("q")
            wait_until_disconnected(url)
            leave_due_work(url, "delayed")
            return [each.text for each in await mq.receive("q")]

    assert asyncio.run(receive()) == ["x"]


def test_a_buffered_publish_after_idleness_survives_an_outage(url):
    with Relay(url) as relay, mqlite.open(f"{relay.url}&application_name=idle_sender") as mq:
        mq.subscribe("visits", "statistics")
        mq.publish("visits", "first", wait=False)
        wait_until_disconnected(url)
        relay.refuses_new = True
        mq.publish("visits", "second", wait=False)
        relay.refuses_new = False
        eventually(lambda: len(postgres.rows(url, "SELECT seq FROM mqlite_messages")) == 2)


def test_a_buffered_publish_after_idleness_finds_a_recreated_topic(url, mq):
    mq.subscribe("visits", "old")
    mq.publish("visits", "first")
    wait_until_disconnected(url)
    with mqlite.open(url) as other:
        other.delete_topic("visits", discard_messages=True)
        other.subscribe("visits", "new")
    mq.publish("visits", "second", wait=False)
    eventually(lambda: [each.text for each in mq.peek("new")] == ["second"])


def test_a_broker_is_not_ready_after_a_newer_release_has_migrated(url, mq):
    def status(path):
        try:
            with urlopen(address + path) as response:
                return response.status
        except HTTPError as error:
            with error:
                return error.code

    with mq.serving("127.0.0.1:0", tokens=["a-token-for-this-test"]) as address:
        assert status("/readyz") == 200
        [(column,)] = postgres.rows(
            url,
            "SELECT attname FROM pg_attribute WHERE attrelid = 'mqlite_catalog'::regclass AND attname ~ 'version'",
        )
        postgres.rows(url, f"ALTER TABLE mqlite_catalog RENAME {column} TO newer")
        eventually(lambda: status("/readyz") == 503)
        assert status("/livez") == 200
        postgres.rows(url, f"ALTER TABLE mqlite_catalog RENAME newer TO {column}")
        eventually(lambda: status("/readyz") == 200)
