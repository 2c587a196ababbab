"""Signals and steps in a SQLAlchemy transaction that the test's queue cannot join."""

import asyncio

import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import mqlite
from mqlite import testing


@pytest.fixture
def waiter(app):
    return app.task(name="waiter")(lambda: mqlite.current_task().wait_signal("go"))


def test_a_signal_is_sent_when_its_session_commits(app, waiter):
    engine, waiting = create_engine("sqlite://"), waiter.enqueue()
    with Session(engine) as session:
        waiting.signal("go", "rolled back", on=session)
        session.rollback()
        assert not waiting.signal("go", "first", on=session).duplicate
        assert waiting.signal("go", "second", on=session).duplicate
        new = waiter.using(on=session).enqueue()
        new.signal("go", "early", on=session)
        with pytest.raises(mqlite.NotFound):
            app.get_job("unknown").signal("go", on=session)
        testing.work(app)
        assert waiting.status().state == "blocked"
        session.commit()
    engine.dispose()
    assert (waiting.result(), new.result()) == ("first", "early")


def test_a_signal_is_sent_when_its_async_session_commits(waiter):
    async def approve():
        engine = create_async_engine("sqlite+aiosqlite://")
        try:
            async with AsyncSession(engine) as session, session.begin():
                await job.asignal("go", 1, on=session)
        finally:
            await engine.dispose()

    job = waiter.enqueue()
    asyncio.run(approve())
    assert job.result() == 1


def test_steps_and_checkpoints_are_stored_when_their_session_commits(app):
    engine, calls = create_engine("sqlite://"), []

    @app.task(name="flow")
    def flow():
        task = mqlite.current_task()
        with Session(engine) as session, session.begin():
            task.using(on=session).step("book", calls.append, task.attempt)
            task.checkpoint("attempt", task.attempt, on=session)
            assert task.attempt > 1
        task.sleep("pause", "1m")
        return task.restore("attempt")

    assert (flow.enqueue().result(), calls) == (2, [1, 2])
    engine.dispose()


def test_an_async_session_stores_steps_too(app):
    calls = []

    @app.task(name="flow", retries=1)
    async def flow():
        task, engine = mqlite.current_task(), create_async_engine("sqlite+aiosqlite://")
        try:
            async with AsyncSession(engine) as session, session.begin():
                await task.using(on=session).astep("book", calls.append, task.attempt)
                assert task.attempt > 1
        finally:
            await engine.dispose()
        await task.asleep("pause", "1m")

    flow.enqueue().result()
    assert calls == [1, 2]
