"""Notifications alone wake receivers in other processes: polling is off here, or it would hide
their loss."""

from __future__ import annotations

import psycopg
import pytest

import mqlite
from mqlite.embedded.worker_wakeups import StoreWakeups
from mqlite.stores.postgres.notifications.wakeups import Wakeups
from observation.test_blockqueue_metrics import scrape
from support import configured, insight, postgres
from support.patience import eventually, start

pytestmark = pytest.mark.slow

CHANNELS = "SELECT pg_listening_channels()"
SESSIONS = "FROM pg_stat_activity WHERE datname = current_database() AND application_name = ?"


@pytest.fixture(autouse=True)
def listening(monkeypatch):
    """Disables polling. Holds the server process of each connection that listens for the first queue."""

    def note(wakeups, connection):
        if not wakeups._first_waiter_arrived.is_set():
            return  # a statement would keep the connection from its idle timeout
        if any(name.endswith("_1") for (name,) in connection.execute(CHANNELS)):
            pids.add(connection.info.backend_pid)

    pids = set()
    monkeypatch.setattr(Wakeups, "_poll", note)
    return pids


def begin_to_listen(receiver):
    with insight.add_receiver(receiver.core.store.waiters, 1):
        pass


def sessions_of_receiver(url):
    """`listening` holds the listeners of every queue in this process."""
    return {pid for (pid,) in postgres.rows(url, f"SELECT pid {SESSIONS}", "receiver")}


def listener(url, listening):
    """Waits until the receiver listens, and returns that server process."""

    def found():
        return sessions_of_receiver(url) & listening

    eventually(found)
    return found()


def assert_wakes(receiver, send):
    store = receiver.core.store
    waiting = start(receiver.receive, "q", wait="20s")
    eventually(lambda: store.waiters.active_channels() and not insight.merging(store))
    woken, wake_one = [], store.waiters.wake_one_receiver
    store.waiters.wake_one_receiver = lambda id_, **how: (woken.append(id_), wake_one(id_, **how))
    send()
    [message] = waiting.result()
    del store.waiters.wake_one_receiver
    assert message.text == "x"
    assert 1 in woken  # the queue's id; a receive also claims once more when its wait ends
    message.complete()


def cut(url, name):
    postgres.rows(url, f"SELECT pg_terminate_backend(pid) {SESSIONS}", name)


@pytest.mark.parametrize("schema", ["public", "mqlite_" + "x" * 56])
def test_every_kind_of_send_wakes_a_receiver(schema, listening):
    url = configured.database()
    queue = f"{url}&schema={schema}"

    def outbox():
        with connection.transaction():
            mqlite.outbox(connection, schema=schema).send("q", "x")

    def short_lived():
        with mqlite.open(queue) as mq:
            mq.send("other", "x")
            mq.send("q", "x")

    with (
        mqlite.open(f"{queue}&application_name=receiver") as receiver,
        psycopg.connect(url, autocommit=True) as connection,
    ):
        receiver.create_queue("q")
        receiver.create_queue("other")
        assert not sessions_of_receiver(url) & listening
        begin_to_listen(receiver)
        listener(url, listening)
        assert_wakes(receiver, outbox)
        assert_wakes(receiver, lambda: connection.execute(f"SELECT {schema}.mqlite_send('q', 'x')"))
        assert_wakes(receiver, short_lived)


def test_receivers_of_other_queues_get_no_notification_of_a_send_or_result(listening, monkeypatch):
    def notifies(connection, **options):
        for each in original(connection, **options):
            heard.append((connection.info.backend_pid, each.payload))
            yield each

    heard, original = [], psycopg.Connection.notifies
    monkeypatch.setattr(psycopg.Connection, "notifies", notifies)
    url = configured.database()
    with mqlite.open(f"{url}&application_name=receiver") as receiver:
        receiver.create_queue("q")
        receiver.create_queue("other")
        begin_to_listen(receiver)
        [pid] = listener(url, listening)
        with mqlite.open(url) as sender:
            sender.enqueue("other")
            sender.receive("other")[0].complete()
        with mqlite.open(url) as sender:
            sender.send("q", "x")
        eventually(lambda: (pid, "1") in heard)
    assert {payload for each, payload in heard if each == pid} - {""} == {"1"}


def test_notifications_resume_after_connections_are_cut(listening, caplog):
    pids = "SELECT pid FROM pg_stat_activity WHERE datname = current_database()"
    url = configured.database()
    with (
        mqlite.open(f"{url}&application_name=receiver") as receiver,
        mqlite.open(f"{url}&application_name=sender") as sender,
    ):
        receiver.create_queue("q")
        begin_to_listen(receiver)
        for _ in range(2):
            before = listener(url, listening)
            assert_wakes(receiver, lambda: sender.send("q", "x"))
            old = set(postgres.rows(url, pids))
            cut(url, "receiver")
            cut(url, "sender")
            eventually(lambda old=old: not old & set(postgres.rows(url, pids)))
        assert listener(url, listening) != before
        assert_wakes(receiver, lambda: sender.send("q", "x"))
    assert "notifications do not arrive" not in caplog.text


def test_an_idle_session_timeout_loses_no_notification(listening):
    url = configured.database()
    if not postgres.rows(url, "SELECT 1 FROM pg_settings WHERE name = 'idle_session_timeout'"):
        pytest.skip("PostgreSQL 13 has no idle_session_timeout")
    impatient = f"{url}&options=-cidle_session_timeout%3D1000"
    with (
        mqlite.open(f"{impatient}&application_name=receiver") as receiver,
        mqlite.open(f"{impatient}&application_name=sender") as sender,
    ):
        receiver.create_queue("q")
        begin_to_listen(receiver)
        before = listener(url, listening)
        assert_wakes(receiver, lambda: sender.send("q", "x"))
        speakers = f"SELECT pid {SESSIONS}"
        used = set(postgres.rows(url, speakers, "sender"))
        eventually(lambda: not used & set(postgres.rows(url, speakers, "sender")))
        assert_wakes(receiver, lambda: sender.send("q", "x"))
        assert listener(url, listening) == before


def test_the_metric_shows_a_listener_that_cannot_connect(listening):
    def allow_connections(allowed):
        postgres.rows(postgres.server(), f"ALTER DATABASE {name} ALLOW_CONNECTIONS {allowed}")

    def healthy():
        return scrape(broker)["mqlite_storage_listener_healthy"]

    url = configured.database()
    [(name,)] = postgres.rows(url, "SELECT current_database()")
    with (
        mqlite.open(f"{url}&application_name=receiver") as receiver,
        receiver.serving(tokens="off", metrics="anonymous") as broker,
    ):
        begin_to_listen(receiver)
        [pid] = listener(url, listening)
        assert healthy() == 1
        allow_connections(False)
        postgres.rows(postgres.server(), f"SELECT pg_terminate_backend({pid})")
        eventually(lambda: healthy() == 0)
        allow_connections(True)
        eventually(lambda: healthy() == 1)


def test_a_worker_claims_from_three_notified_queues_without_a_check(monkeypatch):
    checks, handled, workers = [], [], mqlite.Workers()
    check = StoreWakeups.claimable_by_queue
    monkeypatch.setattr(
        StoreWakeups, "claimable_by_queue", lambda *a: checks.append(1) or check(*a)
    )
    for name in "abc":
        workers.subscriber("topic", name)(lambda message: handled.append(message))
    with mqlite.open(postgres.fresh_schema()) as mq, workers.background(mq):
        for count in range(1, 21):
            mq.publish("topic", "event")
            eventually(lambda count=count: len(handled) == 3 * count)
    assert len(checks) < 10  # The worker's start and its rare polls still make one each.
