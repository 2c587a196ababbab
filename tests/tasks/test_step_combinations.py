"""Steps and waits together with direct calls, chains, loops and open transactions."""

import asyncio
import sqlite3
from contextlib import closing, suppress

import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import mqlite
from mqlite import current_task, testing


@pytest.mark.parametrize("awaited", [False, True])
def test_a_task_that_a_job_calls_directly_does_not_share_its_steps(app, awaited, caplog):
    rows = []

    @app.task(name="export")
    def export(table: str) -> str:
        task = current_task()
        for row in range(task.restore("row", 0), 2):
            task.using(on=None).step(f"row {row}", rows.append, f"{table}{row}")
            task.checkpoint("row", row + 1)
        with pytest.raises(mqlite.InvalidArgument, match="called directly"):
            task.sleep("nap", 1)
        return task.id

    @app.task(name="async export")
    async def export_async(table: str) -> str:
        task = current_task()
        for row in range(await task.arestore("row", 0), 2):
            await task.astep(f"row {row}", rows.append, f"{table}{row}")
            await task.acheckpoint("row", row + 1)
        with pytest.raises(mqlite.InvalidArgument, match="called directly"):
            await task.await_signal("go")
        return task.id

    def call(table):
        return asyncio.run(export_async(table)) if awaited else export(table)

    @app.task(name="all", retries=0)
    def export_all():
        current_task().checkpoint("row", 1)
        current_task().step("first", call, "a")
        assert "not stored" not in caplog.text
        current_task().sleep("pause", "1m")
        return [call("b"), call("c"), current_task().restore("row")]

    job = export_all.enqueue()
    assert job.result() == [job.id, job.id, 1]
    assert rows == ["a0", "a1", "b0", "b1", "c0", "c1"]
    assert caplog.text.count("step 'row 0' is not stored") == 1


def test_children_may_be_a_chain_with_a_failure_job(app):
    work = app.task(name="work")(lambda: 1)

    @app.task(name="alert")
    def alert() -> str:
        return "alerted"

    @app.task(name="flow", retries=0)
    def flow():
        return current_task().gather("all", mqlite.chain(work.job(), on_failure=alert.job()))

    assert flow.enqueue().result() == [1, None]


def test_each_wait_after_a_timeout_has_its_own_deadline(app):
    reminders = []

    @app.task(name="flow", retries=1, backoff=0)
    def flow():
        task = current_task()
        with suppress(TimeoutError):
            task.wait_signal("approved", timeout=0)
        for day in (1, 2):
            try:
                answer = task.wait_signal("approved", timeout="1d")
                break
            except TimeoutError:
                task.step(f"remind {day}", reminders.append, day)
        else:
            answer = task.wait_signal("approved", timeout="1h")
        task.sleep("pause", "1m")
        return answer, task.wait_signal("approved", timeout=0)

    def after(duration):
        testing.later(app, duration)
        testing.work(app)
        return job.status().state, [*reminders]

    job = flow.enqueue()
    assert after(0) == ("scheduled", [])
    assert after("1d") == ("scheduled", [1])
    assert after("23h") == ("scheduled", [1])
    assert after("1h") == ("scheduled", [1, 2])
    assert after("1h") == ("failed", [1, 2])
    job.retry()
    assert after(0) == ("scheduled", [1, 2])
    assert job.status().due_at_ms == app.mq.clock.now() + 3_600_000
    job.signal("approved", "yes")
    assert job.result() == ["yes", "yes"]

    reminders.clear()
    job = flow.enqueue()
    after(0)
    after("1d")
    job.signal("approved", "soon")
    assert (job.result(), reminders) == (["soon", "soon"], [1])


@pytest.fixture
def on_file(tmp_path):
    app = mqlite.App(retries=0)
    with testing.open_file(tmp_path / "app.db") as mq, testing.open_app(app, mq):
        yield app, tmp_path / "app.db"


@pytest.mark.parametrize("kind", ["sqlite3", "connection", "session", "scoped session"])
def test_a_transaction_that_a_wait_leaves_open_is_rolled_back(on_file, kind):
    (app, path), calls = on_file, []
    engine = create_engine(f"sqlite:///{path}")
    connect = {
        "sqlite3": lambda: sqlite3.connect(path),
        "connection": engine.connect,
        "session": lambda: Session(engine),
        "scoped session": lambda: scoped_session(sessionmaker(engine)),
    }[kind]

    @app.task(name="flow")
    def flow():
        current_task().using(on=db).step("book", calls.append, 1)
        current_task().sleep("pause", "1m")
        db.commit()

    with closing(connect()) as db:
        flow.enqueue().result()
    engine.dispose()
    assert calls == [1, 1]


def test_an_async_session_that_a_wait_leaves_open_is_rolled_back(on_file):
    app, path = on_file

    async def main():
        engine = create_async_engine(f"sqlite+aiosqlite:///{path}")
        session = AsyncSession(engine)

        @app.task(name="flow")
        async def flow():
            await current_task().acheckpoint("row", 1, on=session)
            await current_task().await_signal("go")

        try:
            job = await flow.aenqueue()
            await testing.work_async(app)
            return job
        finally:
            await session.close()
            await engine.dispose()

    assert [step.kind for step in app.mq.list_steps(asyncio.run(main()).id)] == ["wait"]


def test_a_hook_may_still_commit_the_transaction_of_a_job_that_waits(on_file):
    (app, path), calls = on_file, []

    @app.around_job
    def in_transaction(message):
        with db:
            yield

    @app.task(name="flow")
    def flow():
        current_task().using(on=db).step("book", calls.append, 1)
        current_task().sleep("pause", "1m")

    with closing(sqlite3.connect(path)) as db:
        flow.enqueue().result()
    assert calls == [1]
