"""What users' tests get from `open_app` and the `task_queue` fixture."""

import asyncio
import sqlite3
from contextlib import closing, contextmanager
from datetime import date

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import mqlite
from mqlite import testing
from mqlite.testing.fixtures import mq, task_queue  # noqa: F401
from support import postgres


@pytest.fixture
def mqlite_app():
    return mqlite.App("/nowhere/jobs.db")


@pytest.fixture
def ran():
    return []


@pytest.fixture
def note(mqlite_app, ran):
    return mqlite_app.task(name="note")(lambda n: ran.append(n))


def numbers(task):
    return [arguments["n"] for arguments in testing.enqueued(task)]


@pytest.mark.usefixtures("task_queue")
class TestTheFixture:
    def test_enqueued_has_typed_arguments_before_and_after_the_run(self, mqlite_app, note):
        @mqlite_app.task(unique="{day}", debounce="1s")
        def report(day: date, full: bool = False, **more: int) -> None:
            note.enqueue(day.day)

        report.enqueue(date(2030, 1, 2), pages=1)
        report.enqueue(date(2030, 1, 2), pages=2)
        expected = [{"day": date(2030, 1, 2), "pages": 2}]
        assert (testing.enqueued(report), numbers(note)) == (expected, [])
        testing.later(mqlite_app, "1s")
        testing.work(mqlite_app)
        assert (testing.enqueued(report), numbers(note)) == (expected, [2])

    @pytest.mark.parametrize("awaited", [False, True])
    def test_a_task_that_raises_fails_the_test(self, mqlite_app, awaited):
        @mqlite_app.task
        def divide(n: int) -> float:
            return 1 / n

        job = divide.enqueue(0)
        with pytest.raises(ZeroDivisionError) as caught:
            asyncio.run(testing.work_async(mqlite_app)) if awaited else testing.work(mqlite_app)
        assert caught.traceback[-1].name == "divide"
        assert job.status().state == "scheduled"

    @pytest.mark.parametrize("result", [mqlite.Reject("no"), object()])
    def test_a_job_that_fails_without_an_exception_fails_the_test(self, mqlite_app, result):
        mqlite_app.task(name="t")(lambda: result).enqueue()
        with pytest.raises(mqlite.JobFailed):
            testing.work(mqlite_app)

    def test_a_snooze_is_no_failure(self, mqlite_app):
        results = [5, mqlite.Snooze("1m")]
        assert mqlite_app.task(name="t")(lambda: results.pop()).enqueue().result() == 5

    @pytest.mark.mqlite(raise_errors=False)
    def test_the_marker_lets_retries_happen(self, mqlite_app):
        divisors = [2, 0]
        assert mqlite_app.task(name="t")(lambda: 1 / divisors.pop()).enqueue().result() == 0.5


@pytest.mark.parametrize("hooks", [False, True])
def test_hooks_run_around_the_test(mqlite_app, note, ran, hooks):
    mqlite_app.on_child_start(lambda: ran.append("start"))
    mqlite_app.on_child_stop(lambda: ran.append("stop"))
    with testing.open_app(mqlite_app, hooks=hooks):
        note.enqueue(1).result()
        note.enqueue(2).result()
    assert ran == (["start", 1, 2, "stop"] if hooks else [1, 2])


@pytest.mark.parametrize("awaited", [False, True])
def test_async_hooks_share_the_event_loop_of_the_jobs(mqlite_app, awaited):
    loops = []

    async def record():
        loops.append(asyncio.get_running_loop())

    mqlite_app.on_child_start(record)
    mqlite_app.on_child_stop(record)
    with testing.open_app(mqlite_app, hooks=True):
        job = mqlite_app.task(record).using(delay="1h").enqueue()
        asyncio.run(job.aresult()) if awaited else job.result()
    assert loops == [loops[0]] * 3


@pytest.mark.parametrize("store", ["file", "postgres"])
def test_tests_on_one_database_start_empty(mqlite_app, note, tmp_path, store):
    location = postgres.fresh_schema() if store == "postgres" else tmp_path / "test.db"
    mqlite_app.task(name="hourly", every="1h")(lambda: None)
    for _ in range(2):
        with testing.open_app(mqlite_app, testing.open_file(location), empty=True) as opened:
            assert opened.list_jobs() == []
            note.using(id="same").enqueue(1).result()
            note.enqueue(2)
            testing.later(mqlite_app, "1h")
            assert [job.state for job in opened.list_jobs()] == ["queued", "queued", "completed"]


def test_a_queue_stays_usable_after_the_block(mqlite_app, note, tmp_path):
    with testing.open_file(tmp_path / "test.db") as opened:
        with testing.open_app(mqlite_app, opened):
            job = note.enqueue(1)
        assert opened.get_job(job.id).state == "queued"


def engine_of(store):
    if store == "postgres":
        return create_engine(postgres.server().replace("postgresql:", "postgresql+psycopg:"))
    engine = create_engine("sqlite://", connect_args={"isolation_level": None})
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    return engine


@contextmanager
def rolled_back(store):
    engine = engine_of(store)
    with engine.connect() as connection:
        transaction = connection.begin()
        yield connection
        transaction.rollback()
    engine.dispose()


@pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint"])
@pytest.mark.parametrize(
    ("store", "shared"), [("memory", False), ("postgres", False), ("postgres", True)]
)
def test_jobs_follow_the_session_in_a_rollback_fixture(mqlite_app, note, ran, store, shared, mode):
    given = testing.open_file(postgres.fresh_schema()) if shared else None
    with testing.open_app(mqlite_app, given) as opened:
        with rolled_back(store) as outer, Session(outer, join_transaction_mode=mode) as session:
            enqueue = note.using(on=session).enqueue
            with session.begin_nested() as savepoint:
                session.execute(text("SELECT 1"))
                enqueue(0)
                savepoint.rollback()
            enqueue(1)
            with session.begin_nested():
                enqueue(2)
            with session.begin_nested() as savepoint:
                with session.begin_nested():
                    enqueue(3)
                savepoint.rollback()
            session.commit()
            enqueue(4)
            assert numbers(note) == [1, 2, 4]
            session.close()
            session.commit()
            assert numbers(note) == [1, 2]
            testing.work(mqlite_app)
            assert ran == [1, 2]
        assert opened.list_jobs() == []


def test_a_held_job_gets_the_responses_of_a_real_enqueue(mqlite_app, note):
    engine = engine_of("memory")
    session = scoped_session(sessionmaker(engine))
    with testing.open_app(mqlite_app):
        first, second = (note.using(on=session, unique="k").enqueue(n) for n in (1, 2))
        assert (second.id, second.duplicate) == (first.id, True)
        with pytest.raises(mqlite.NotFound):
            note.using(on=session, after="unknown").enqueue(3)
        last = note.using(on=session, after=first.id).enqueue(4)
        with pytest.raises(mqlite.NotFound, match="until its session commits"):
            last.result()
        session.commit()
        last.result()
        assert numbers(note) == [1, 4]
    engine.dispose()


def test_a_bare_connection_need_not_commit(mqlite_app, note):
    with testing.open_app(mqlite_app), rolled_back("memory") as connection:
        with connection.begin_nested() as savepoint:
            note.using(on=connection).enqueue(1)
            savepoint.rollback()
        with connection.begin_nested():
            note.using(on=connection).enqueue(2)
        assert numbers(note) == [2]


@pytest.mark.parametrize("run_jobs", [False, True])
def test_a_rollback_deletes_only_its_own_jobs_of_a_workflow(mqlite_app, note, run_jobs):
    with testing.open_app(mqlite_app) as opened:
        first = note.enqueue(1)
        sibling = note.using(after=first.id).enqueue(2)
        with rolled_back("memory") as connection:
            third = note.using(on=connection, after=first.id).enqueue(3)
            note.using(on=connection, after=third.id, delay="1h").enqueue(4)
            assert numbers(note) == [1, 2, 3, 4]
            if run_jobs:
                testing.work(mqlite_app)
        assert [job.id for job in opened.list_jobs()] == [sibling.id, first.id]
        assert opened.examine() == []


def test_an_async_session_in_memory(mqlite_app, note, ran):
    async def main():
        engine = create_async_engine("sqlite+aiosqlite://")
        async with AsyncSession(engine) as session:
            await note.using(on=session).aenqueue(1)
            await session.rollback()
            await note.using(on=session).aenqueue(2)
            await session.commit()
        await engine.dispose()
        await testing.work_async(mqlite_app)

    with testing.open_app(mqlite_app):
        asyncio.run(main())
    assert ran == [2]


def test_another_connection_needs_a_queue_in_its_database(mqlite_app, note):
    with (
        testing.open_app(mqlite_app),
        closing(sqlite3.connect(":memory:")) as connection,
        pytest.raises(mqlite.InvalidArgument, match="open_file"),
    ):
        note.using(on=connection).enqueue(1)


def test_a_hook_for_single_messages_also_wraps_a_batch_subscriber(app):
    handled, seen = [], []

    @app.around_job
    def measure(message):
        yield
        seen.append((message.queue, message.subject, message.job_id, len(message)))
        assert not hasattr(message, "properties")

    @app.subscriber("orders", "analytics", batch=10)
    def analytics(orders: list[int]) -> None:
        handled.extend(orders)

    testing.work(app)
    for subjects in "aa", "ab":
        for subject in subjects:
            app.mq.publish("orders", json=1, subject=subject, properties={"tenant": subject})
        testing.work(app)
    assert (handled, seen) == ([1] * 4, [("analytics", "a", "", 2), ("analytics", "", "", 2)])
