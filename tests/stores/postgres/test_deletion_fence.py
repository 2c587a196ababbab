"""Deletions wait for writers without a shared row lock."""

from __future__ import annotations

import subprocess
import sys
import threading

import psycopg
import pytest

import mqlite
from contract.ways import together
from mqlite.receiver.replies import REPLY_QUEUE_PREFIX
from mqlite.stores.postgres import catalog_version
from mqlite.stores.postgres.locking import catalog_lock
from support import configured, postgres
from support.patience import eventually, start

pytestmark = pytest.mark.slow


def blocked(url):
    return postgres.rows(url, "SELECT 1 FROM pg_locks WHERE NOT granted")


def multixacts(url):
    [(count,)] = postgres.rows(url, "SELECT mxid_age('1'::xid)")
    return count


def test_overlapping_writers_use_no_multixacts():
    url = configured.database()
    with mqlite.open(url) as mq, psycopg.connect(url) as connection:
        mq.create_queue("held")
        mq.create_queue("q", dedup_window="1h", retain_completed="1h")
        mq.create_queue("plain")
        mq.subscribe("t", "s")
        before = multixacts(url)
        mqlite.outbox(connection).enqueue("held", "open throughout")
        connection.execute("SELECT mqlite_send('held', 'open throughout')")

        def work(number):
            for step in range(5):
                name = f"{number} {step}"
                mq.create_queue(f"q{number}")
                mq.send("plain", name)
                mq.send("q", name, group_id=str(step % 2))
                mq.publish("t", name)
                with mq.transaction() as tx:
                    tx.send("plain", name)
                    job = tx.enqueue("plain", name, limit=mqlite.limit("key", concurrency=2))
                mq.enqueue("plain", name, after=[job.id])
                for queue in ("plain", "q", "s"):
                    for message in mq.receive(queue, max_messages=3):
                        message.renew()
                        message.complete()

        together(4, work)
        assert multixacts(url) == before


@pytest.mark.parametrize("level", ["read committed", "repeatable read"])
def test_a_send_that_waited_for_a_deletion_finds_the_queue_gone(level):
    url = configured.database(default_transaction_isolation=level)
    with mqlite.open(f"{url}&connections=1", clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        for _ in range(12):  # by then the server reuses a plan
            mq.send("q", "x")
        with psycopg.connect(url) as deleter:
            deleter.execute(catalog_lock.LOCK_EXCLUSIVE)
            deleter.execute("UPDATE mqlite_queues SET deleted_at = 1")
            deleter.execute(catalog_version.INCREMENT_VERSION)
            sending = start(mq.send, "q", "x")
            eventually(lambda: sending.done() or blocked(url))
        with pytest.raises(mqlite.NotFound):
            sending.result()


def test_a_lease_that_runs_out_while_its_claim_waits_is_not_handed_out():
    url, clock = configured.database(), mqlite.ManualClock()
    with mqlite.open(url, clock=clock) as mq:
        mq.create_queue("q", lock_duration="3s")
        mq.send("q", "x")
        mq.receive("q")[0].release()  # from now on a claim reads the clock before any statement
        with psycopg.connect(url) as holder:
            holder.execute("LOCK TABLE mqlite_messages IN EXCLUSIVE MODE")
            receiving = start(mq.receive, "q")
            eventually(lambda: blocked(url))
            clock.advance(3000)
        assert receiving.result() == []
        mq.maintain()
        assert [message.delivery_count for message in mq.receive("q")] == [2]


def test_sends_go_on_while_a_deletion_waits_for_an_open_transaction():
    url = configured.database()
    with mqlite.open(url) as mq, psycopg.connect(url) as connection:
        mq.create_queue("q")
        mq.create_queue("other")
        connection.execute("SELECT mqlite_send('other', 'x')")
        deletion = start(mq.delete_queue, "q")
        eventually(lambda: blocked(url))
        mq.send("other", "x")
        assert not deletion.done()
        connection.commit()
        deletion.result()


@pytest.mark.parametrize("options", [{}, {"delay": "1h"}, {"priority": 3}, {"group_id": "g"}])
def test_a_reply_queue_is_deleted_without_a_wait_and_its_late_reply_afterwards(options):
    url = postgres.fresh_schema()
    with mqlite.open(url) as mq, psycopg.connect(postgres.server()) as own:
        mq.create_queue("q")
        mq.create_queue(REPLY_QUEUE_PREFIX + "0" * 16)  # Its process has died.
        mq.join(own).send("q", "stays")
        with mqlite.open(url) as caller:
            with pytest.raises(TimeoutError):
                caller.call("q", timeout=0.1)
            [reply_queue] = [each.name for each in mq.list_queues() if each.name != "q"]
            mq.join(own).send(reply_queue, "late" * 5000, **options)
        eventually(lambda: [each.name for each in mq.list_queues()] == ["q"])
        mq.maintain()
        assert postgres.rows(url, "SELECT name FROM mqlite_queues") == [("q",)]
        own.commit()
        mq.maintain()
        assert mq.examine() == []
        assert mq.peek("q")[0].text == "stays"
        assert postgres.rows(url, "SELECT 1 FROM mqlite_payloads") == []


def test_a_celery_ping_deletes_its_reply_queue_next_to_an_open_transaction():
    url = postgres.fresh_schema()
    ping = "import celery, sys, mqlite.integrations.celery; celery.Celery(broker=sys.argv[1]).control.ping()"
    with mqlite.open(url) as mq, psycopg.connect(postgres.server()) as own:
        mq.create_queue("q")
        mq.join(own).send("q")
        subprocess.run([sys.executable, "-c", ping, f"mqlite+{url}"], check=True)
        assert [each.name for each in mq.list_queues()] == ["q"]


@pytest.mark.realtime
def test_a_deletion_spares_a_site_with_a_short_lock_timeout_and_sees_its_message():
    url = postgres.fresh_schema()
    with (
        mqlite.open(url) as mq,
        psycopg.connect(postgres.server()) as slow,
        psycopg.connect(postgres.server(), options="-c lock_timeout=700") as quick,
    ):
        for name in "q", "other":
            mq.create_queue(name)
        mq.join(slow).send("q")
        deletion = start(mq.delete_queue, "q")
        threading.Timer(2.5, slow.commit).start()
        while not deletion.done():
            mq.join(quick).send("other")
            quick.commit()
        assert isinstance(deletion.exception(), mqlite.QueueNotEmpty)
