"""Through PgBouncer, where each transaction may get another session, and through Pgpool-II."""

from __future__ import annotations

import logging
from contextlib import closing

import psycopg
import pytest

import mqlite
from mqlite.stores.postgres import store
from support.cluster import Cluster
from support.patience import eventually, start
from support.pooler import pgpool, pooler


def test_everything_works_and_receivers_elsewhere_wake_up(caplog: pytest.LogCaptureFixture) -> None:
    with (
        caplog.at_level(logging.WARNING),
        pooler() as url,
        mqlite.open(f"{url}schema=pooled", synchronous="OFF") as here,
        mqlite.open(f"{url}schema=pooled") as there,
    ):
        here.create_queue("q", ordering_mode="group_fifo")
        for number in range(20):  # statements are prepared from the fifth time on
            here.send("q", str(number), group_id=str(number % 2))
        received = []
        while messages := there.receive("q", max_messages=2):
            received += [message.text for message in messages]
            for message in messages:
                message.complete()
        assert sorted(received, key=int) == [str(number) for number in range(20)]
        waiting = start(lambda: there.receive("q", wait="20s"))
        eventually(lambda: "notifications do not arrive" in caplog.text)
        eventually(lambda: there.core.store.waiters.active_channels())
        here.send("q", "late", group_id="1")
        assert [message.text for message in waiting.result()] == ["late"]


def test_the_urls_of_hosting_providers_and_geodjango_work() -> None:
    with pooler() as url:
        url += "schema=hosted&pgbouncer=true&connection_limit=1&supa=base-pooler.x"
        with mqlite.open(url.replace("postgresql:", "postgis:")) as mq:
            mq.create_queue("q")
            assert (mq.status().backend, mq.status().queues) == ("postgresql", 1)


def test_pgpool_works_although_it_sends_reads_to_a_lagging_standby(monkeypatch) -> None:
    monkeypatch.setattr(store, "REPLAN_S", 0)
    with Cluster(fsync="off") as primary:
        with mqlite.open(primary.url) as mq:
            mq.create_queue("q")
        with (
            Cluster(primary, fsync="off") as standby,
            pgpool(primary.folder, standby.folder) as url,
        ):
            with psycopg.connect(standby.url) as connection:
                connection.execute("SELECT pg_wal_replay_pause()")
            app = mqlite.App(url)

            @app.task(name="double")
            def double(number: int) -> int:
                return 2 * number

            with closing(app), mqlite.open(url) as mq:
                for number in range(8):  # Statements are prepared from the fifth time on.
                    job = mq.enqueue("q", unique=str(number))
                    assert mq.get_job(job.id).id == job.id
                    [message] = mq.receive("q")
                    with psycopg.connect(url) as connection:
                        mq.join(connection).complete("q", message.seq_number, message.lock_token)
                worker = start(app.run, handle_signals=False)
                try:
                    for number in range(8):
                        assert double.enqueue(number).result(timeout=60) == 2 * number
                finally:
                    app.stop()
                    worker.result()
            with psycopg.connect(url) as connection:  # Other clients do read the old state.
                assert connection.execute("SELECT job_id FROM mqlite_jobs").fetchall() == []
