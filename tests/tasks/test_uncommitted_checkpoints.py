"""No retry resumes from a checkpoint whose writes were rolled back, and a `Connection` counts like a
session."""

import asyncio
from contextlib import contextmanager, suppress

import pytest
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

import mqlite
from mqlite import current_task
from tasks.test_strict_steps import enqueue
from tasks.test_uncommitted_writes import Order, assert_not_committed, shop  # noqa: F401

# ruff: noqa: F811

INSERT = text("INSERT INTO orders VALUES (:id, 'new')")


@contextmanager
def writing(shop, kind):
    """Yields a function that adds an order in a transaction."""
    if kind == "session":
        with shop.sessions.begin() as session:
            yield lambda number: session.add(Order(id=number))
    else:
        with shop.engine.begin() as connection:
            yield lambda number: bool(connection.execute(INSERT, {"id": number}))


@pytest.mark.parametrize("kind", ["session", "connection"])
def test_a_checkpoint_after_rolled_back_rows_fails_the_next_run(stored_app, shop, kind):
    def flow():
        with writing(shop, kind) as add:
            for number in range(current_task().restore("next", 2), 6):
                add(number)
                shop.calls.call(f"row {number}", number == 4)
                current_task().checkpoint("next", number + 1)

    job = enqueue(stored_app, flow)
    with pytest.raises(mqlite.JobFailed, match="StepNotCommitted: checkpoint 'next'"):
        job.result()
    job.rerun().result()
    assert [*shop.orders()] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("kind", ["session", "connection"])
@pytest.mark.parametrize("is_inside", [False, True])
def test_a_checkpoint_after_committed_rows_resumes(stored_app, shop, kind, is_inside):
    def flow():
        for number in range(current_task().restore("next", 2), 6):
            shop.calls.call(f"row {number}", number == 4)
            with writing(shop, kind) as add:
                add(number)
                if is_inside:
                    current_task().checkpoint("next", number + 1)
            if not is_inside:
                current_task().checkpoint("next", number + 1)

    enqueue(stored_app, flow).result()
    assert shop.calls == ["row 2", "row 3", "row 4", "row 4", "row 5"]
    assert [*shop.orders()] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("kind", ["session", "connection"])
def test_a_write_above_restore_is_repeated_and_does_not_count(app, shop, kind):
    def flow():
        with writing(shop, kind) as add:
            add(2)
            for number in range(current_task().restore("next", 0), 3):
                shop.calls.call(f"mail {number}", number == 1)
                current_task().checkpoint("next", number + 1)

    enqueue(app, flow).result()
    assert shop.calls == ["mail 0", "mail 1", "mail 1", "mail 2"]


def test_a_job_with_lost_writes_fails_before_its_wait(app, shop):
    def flow():
        with suppress(ConnectionError), writing(shop, "session") as add:
            shop.save(add, 2)
            raise ConnectionError
        current_task().sleep("nap", "30d")

    began = app.mq.clock.now()
    with pytest.raises(mqlite.JobFailed, match="StepNotCommitted"):
        enqueue(app, flow).result()
    assert app.mq.clock.now() - began < 60_000


@pytest.mark.parametrize("savepoint", [None, "released", "open", "rolled back"])
@pytest.mark.parametrize("commits", [True, False])
def test_a_step_on_a_connection_is_skipped_only_after_its_commit(app, shop, savepoint, commits):
    def flow():
        with shop.engine.connect() as connection:
            nested = savepoint and connection.begin_nested()
            shop.save(connection.execute, INSERT, {"id": 2})
            if savepoint in ("released", "rolled back"):
                nested.commit() if savepoint == "released" else nested.rollback()
            connection.commit() if commits else connection.rollback()
            shop.calls.call("ship", 1)

    job, is_stored = enqueue(app, flow), commits and savepoint != "rolled back"
    job.result() if is_stored else assert_not_committed(job)
    assert (2 in shop.orders()) == is_stored


def test_a_commit_that_fails_is_no_commit(app, shop):
    engine = sqlalchemy.create_engine(f"sqlite:///{shop.path}")
    with engine.begin() as connection:
        connection.exec_driver_sql("PRAGMA foreign_keys = ON")
        connection.exec_driver_sql(
            "CREATE TABLE items (id REFERENCES orders DEFERRABLE INITIALLY DEFERRED)"
        )

    def flow():
        with engine.begin() as connection:
            shop.save(connection.exec_driver_sql, "INSERT INTO items VALUES (9)")

    assert_not_committed(enqueue(app, flow))
    engine.dispose()


@pytest.mark.parametrize("then", ["close", "statement", "failing statement", "step"])
def test_the_mark_is_removed_soon_after_a_connections_commit(app, shop, then):
    def flow():
        with shop.engine.connect() as connection:
            shop.save(connection.execute, INSERT, {"id": 2})
            connection.commit()
            if then == "step":
                shop.calls.step("mail")
            elif then == "close":
                connection.close()
            else:
                with suppress(sqlalchemy.exc.OperationalError):
                    connection.exec_driver_sql("SELECT 1" if then == "statement" else "SELECT")
            return [each.name for each in app.mq.list_steps(current_task().id) if each.uncommitted]

    assert enqueue(app, flow).result() == []


@pytest.mark.parametrize("commits", [True, False])
def test_an_async_connection_counts_too(app, shop, commits):
    async def flow():
        engine = create_async_engine(
            f"sqlite+aiosqlite:///{shop.path}", poolclass=sqlalchemy.NullPool
        )

        async def save():
            await connection.execute(INSERT, {"id": 2})

        async with engine.begin() as connection:
            await current_task().astep("save", save)
            shop.calls.call("mail", not commits)
        await asyncio.sleep(0)
        shop.calls.call("ship", 1)

    job = enqueue(app, flow)
    job.result() if commits else assert_not_committed(job)


@pytest.mark.parametrize("fails_at", [2, 4])
def test_a_checkpoint_in_finally_does_not_stand_for_the_failed_piece(app, shop, fails_at):
    def flow():
        done = current_task().restore("next", 2)
        with shop.engine.connect() as connection:
            try:
                for number in range(done, 6):
                    connection.execute(INSERT, {"id": number})
                    shop.calls.call(f"row {number}", number == fails_at)
                    connection.commit()
                    done = number + 1
            finally:
                current_task().checkpoint("next", done)

    enqueue(app, flow).result()
    assert [*shop.orders()] == [1, 2, 3, 4, 5]


def test_a_checkpoint_in_an_except_block_keeps_the_mark_of_the_one_before(app, shop):
    def flow():
        current_task().restore("next")
        with writing(shop, "session") as add:
            add(2)
            current_task().checkpoint("next", 3)
            try:
                shop.calls.call("row 3", 1)
            except ConnectionError:
                current_task().checkpoint("next", 4)
                raise

    with pytest.raises(mqlite.JobFailed, match="StepNotCommitted"):
        enqueue(app, flow).result()
