"""`app.outbox`, in tests and on real databases."""

import asyncio
import sqlite3
from contextlib import ExitStack, closing

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import mqlite
from mqlite import testing
from mqlite.testing.held_calls import HeldCall
from support import postgres


@pytest.fixture
def delivered(app):
    got = []
    app.subscriber("orders", "billing")(lambda message: got.append(message.text))
    app.prepare()

    def work():
        testing.work(app)
        return got

    return work


@pytest.fixture
def session():
    engine = create_engine("sqlite://")
    with Session(engine) as session:
        yield session
    engine.dispose()


def test_the_test_queue_gets_a_message_only_when_its_session_commits(app, delivered, session):
    outbox = app.outbox(session)
    outbox.publish("orders", "rolled back")
    session.rollback()
    first = outbox.publish("orders", "first")
    outbox.publish("orders", "keyed", idempotency_key="k")
    assert outbox.publish("orders", "keyed", idempotency_key="k").duplicate
    savepoint = session.begin_nested()
    outbox.send("orders", "rolled back")
    savepoint.rollback()
    with pytest.raises(mqlite.NotFound):
        outbox.publish("typo", "x")
    assert delivered() == []
    session.commit()
    assert app.mq.peek("billing")[0].message_id == first.message_id
    assert delivered() == ["first", "keyed"]


def test_an_async_session_works_in_a_test(app, delivered):
    async def view():
        async with AsyncSession() as session:
            for end in session.rollback, session.commit:
                await app.outbox(session).publish("orders", end.__name__)
                await end()

    asyncio.run(view())
    assert delivered() == ["commit"]


def test_a_publish_does_not_repeat_unrelated_held_calls(app, delivered, session, monkeypatch):
    monkeypatch.setattr(HeldCall, "run_on", lambda *_: pytest.fail("repeated"))
    for number in range(20):
        assert not app.outbox(session).publish("orders", idempotency_key=f"{number}").duplicate


@pytest.mark.parametrize("connection", [None, "jobs.db", object()])
def test_what_is_no_connection_is_refused(app, delivered, connection):
    with pytest.raises(mqlite.InvalidArgument):
        app.outbox(connection).publish("orders", "x")
    assert delivered() == []


def test_a_sqlite_connection_publishes_in_its_transaction(tmp_path):
    path = tmp_path / "shop.db"
    with closing(mqlite.App(path)) as app, closing(sqlite3.connect(path)) as connection:
        app.mq.subscribe("orders", "billing")
        for end in connection.rollback, connection.commit:
            connection.execute("BEGIN IMMEDIATE")
            app.outbox(connection).publish("orders", end.__name__)
            end()
        assert [each.text for each in app.mq.peek("billing")] == ["commit"]


@pytest.mark.slow
@pytest.mark.parametrize("has_broker", [False, True])
def test_a_process_that_has_not_opened_the_app_uses_its_schema(has_broker):
    url = postgres.fresh_schema()
    server, _, schema = url.rpartition("&schema=")
    address = server.replace("postgresql://", "postgresql+psycopg://")

    async def view(app):
        async with AsyncSession(create_async_engine(address, poolclass=NullPool)) as session:
            for end in session.rollback, session.commit:
                await app.outbox(session).publish("orders", f"async {end.__name__}")
                await end()

    with mqlite.open(url) as mq, ExitStack() as stack:
        mq.subscribe("orders", "billing")
        location = stack.enter_context(mq.serving(tokens=["admin"])) if has_broker else server
        options = {"schema": schema} | ({"token": "admin"} if has_broker else {})
        first, second = (
            stack.enter_context(closing(mqlite.App(location, **options))) for _ in range(2)
        )
        with Session(create_engine(address, poolclass=NullPool)) as session:
            for end in session.rollback, session.commit:
                first.outbox(session).publish("orders", end.__name__)
                end()
        asyncio.run(view(second))
        assert [each.text for each in mq.peek("billing")] == ["commit", "async commit"]
