"""Where an app keeps its jobs: first use, brokers, forks and the caller's transactions."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import mqlite
from support import postgres


@pytest.fixture
def path(tmp_path):
    return tmp_path / "jobs.db"


@pytest.fixture
def declare():
    apps = []

    def declare(*location, **options):
        apps.append(app := mqlite.App(*location, **options))
        app.task(name="other", queue="mail")(lambda: None)
        return app, app.task(name="t")(lambda n: n)

    yield declare
    for app in apps:
        app.close()


def test_the_first_use_creates_the_file_and_the_missing_queues(declare, path, monkeypatch):
    app, task = declare()
    monkeypatch.setenv("MQLITE_DB", str(path))
    assert not path.exists()
    app.mq.create_queue("mail", lock_duration="5m")
    assert task.enqueue(1).status().state == "queued"
    leases = {queue.name: queue.config.lock_duration_ms for queue in app.mq.list_queues()}
    assert (leases, path.exists()) == ({"default": 30_000, "mail": 300_000}, True)


def test_a_key_that_may_only_send_needs_existing_queues(declare, path, monkeypatch):
    with mqlite.open(path) as mq, mq.serving(tokens=["admin-token-0123456789"]) as url:
        monkeypatch.setenv("MQLITE_ENDPOINT", url)
        monkeypatch.setenv(
            "MQLITE_TOKEN",
            mq.create_key(mqlite.generate_key_id(), name="web", permissions=["send"]).token,
        )
        _, task = declare()
        with pytest.raises(mqlite.NotFound, match="'default'"):
            task.enqueue(1)
        declare(url, token="admin-token-0123456789")[0].prepare()
        jobs = [task.enqueue(1), asyncio.run(task.aenqueue(2)), asyncio.run(task.aenqueue(3))]
        for message in mq.receive("default", max_messages=3):
            message.complete(result=message.json()["kwargs"]["n"])
        assert [asyncio.run(job.aresult("30s")) for job in jobs] == [1, 2, 3]


@pytest.mark.parametrize("state", ["no tables", "no queue", "ready"])
@pytest.mark.parametrize("written", [False, True])
def test_a_job_shares_the_fate_of_the_callers_transaction(declare, path, state, written):
    if state != "no tables":
        mqlite.open(path).close()
    if state == "ready":
        declare(path)[0].prepare()
    app, task = declare(path)
    with closing(sqlite3.connect(path)) as db:
        db.execute("CREATE TABLE orders (n)")
        for end in (db.rollback, db.commit):
            if written:
                db.execute("INSERT INTO orders VALUES (1)")
            job = task.using(on=db, delay="1h").enqueue(1)
            end()
    assert [(each.id, each.state) for each in app.mq.list_jobs()] == [(job.id, "scheduled")]
    assert task.enqueue(2).status().state == "queued"
    assert app.mq.examine() == []


def test_a_transaction_on_another_database_is_refused(declare, path):
    with closing(sqlite3.connect(path.with_name("other.db"))) as db:
        with pytest.raises(mqlite.InvalidArgument, match=r"other\.db"):
            declare(path)[1].using(on=db).enqueue(1)
        assert db.execute("SELECT * FROM sqlite_master").fetchall() == []


def test_mqlites_own_transaction_takes_jobs(declare, path):
    app, task = declare(path)
    with app.mq.transaction() as transaction:
        app.enqueue_batch([task.job(1), task.job(2)], on=transaction)
    assert len(app.mq.list_jobs()) == 2


@pytest.mark.parametrize("store", ["file", "postgres"])
def test_sessions_of_sqlalchemy_sync_and_async(declare, path, store):
    location = postgres.fresh_schema() if store == "postgres" else str(path)
    sync_url, async_url = f"sqlite:///{path}", f"sqlite+aiosqlite:///{path}"
    if store == "postgres":
        sync_url = async_url = postgres.server().replace("postgresql:", "postgresql+psycopg:")

    async def main(task):
        engine = create_async_engine(async_url)
        async with AsyncSession(engine) as session, session.begin():
            with pytest.raises(mqlite.InvalidArgument, match="await aenqueue"):
                task.using(on=session).enqueue(0)
            job = await task.using(on=session).aenqueue(1)
        await engine.dispose()
        return job

    first = asyncio.run(main(declare(location)[1]))
    app, task = declare(location, queue="later")
    engine = create_engine(sync_url)
    with Session(engine) as session:
        session.execute(text("SELECT 1"))
        task.using(on=session).enqueue(2)
        session.rollback()
        second = task.using(on=session).enqueue(3)
        session.commit()
    engine.dispose()
    assert [job.id for job in app.mq.list_jobs()] == [second.id, first.id]
