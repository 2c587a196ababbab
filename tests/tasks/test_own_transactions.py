"""A run's first step, checkpoint or wait works inside `mq.transaction()`, like a later one."""

import asyncio
import sqlite3
from collections import Counter
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress

import pytest

import mqlite
from mqlite import current_task, testing
from mqlite.embedded.transaction import Transaction
from mqlite.requests.resumable import ListSteps, ReadHistory
from support import postgres
from tasks.test_step_errors import Calls, run


@pytest.fixture(params=["file", "memory", "postgres"])
def app(request, tmp_path):
    app = mqlite.App()
    with ExitStack() as stack:
        location = ":memory:" if request.param == "memory" else tmp_path / "app.db"
        if request.param == "postgres":
            location = stack.enter_context(postgres.borrowed_schema(reuse=True))
        mq = stack.enter_context(mqlite.open(location, clock=mqlite.ManualClock()))
        stack.enter_context(testing.open_app(app, mq))
        yield app
        assert mq.examine() == []


@pytest.fixture
def reads(monkeypatch):
    """Counts the reads of records, by the class of the handle that ran them."""
    counts = Counter()
    for handle in (mqlite.Embedded, Transaction):

        def do(self, request, original=handle.do, handle=handle):
            if isinstance(request, ReadHistory | ListSteps):
                counts[handle, type(request)] += 1
            return original(self, request)

        monkeypatch.setattr(handle, "do", do)
    return counts


@contextmanager
def rolled_back(app):
    with suppress(ZeroDivisionError), app.mq.transaction() as tx:
        yield tx
        raise ZeroDivisionError


@asynccontextmanager
async def transaction(app, kind):
    if kind == "async":
        async with app.amq.transaction() as tx:
            yield tx
    else:
        with app.mq.transaction() as tx:
            yield tx


def test_a_first_step_commits_and_is_replayed_after_a_retry(app):
    calls = Calls()

    def flow():
        with app.mq.transaction() as tx:
            calls.step("fee", on=tx)
        calls.step("mail", 1)

    run(app, flow, retries=1)
    assert calls == ["fee", "mail", "mail"]


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_the_first_steps_of_an_async_task_share_one_read(app, reads, kind):
    calls = Calls()

    async def flow():
        async with transaction(app, kind) as tx:
            task = current_task().using(on=tx)
            await asyncio.gather(*(task.astep(name, calls.call, name) for name in "abc"))
        await current_task().astep("mail", calls.call, "mail", 1)

    run(app, flow, retries=1)
    assert calls == ["a", "b", "c", "mail", "mail"]
    assert reads[Transaction, ReadHistory] == 2


@pytest.mark.parametrize("first", ["checkpoint", "restore"])
def test_a_first_checkpoint_or_restore_sees_the_earlier_attempt(app, first):
    def flow():
        task = current_task()
        with app.mq.transaction() as tx:
            if first == "checkpoint":
                task.checkpoint("other", 0, on=tx)
            task.checkpoint("row", row := task.restore("row", 0) + 1, on=tx)
        assert task.attempt == 2
        return row

    assert run(app, flow, retries=1) == 2


@pytest.mark.parametrize("kind", ["sync", "async"])
@pytest.mark.parametrize("first", ["checkpoint", "restore"])
def test_a_first_async_checkpoint_or_restore_sees_the_earlier_attempt(app, first, kind):
    async def flow():
        async with transaction(app, kind) as tx:
            if first == "checkpoint":
                await current_task().acheckpoint("other", 0, on=tx)
            task = current_task()
            await task.acheckpoint("row", row := await task.arestore("row", 0) + 1, on=tx)
        assert task.attempt == 2
        return row

    assert run(app, flow, retries=1) == 2


def test_a_first_sleep_parks_the_job_and_rolls_back(app):
    def flow():
        with app.mq.transaction() as tx:
            tx.send("mail", "once")
            current_task().sleep("nap", 1)

    app.mq.create_queue("mail")
    run(app, flow)
    assert len(app.mq.peek("mail")) == 1


def test_a_rollback_leaves_no_record_of_the_transaction_in_the_run(app):
    calls = Calls()

    def flow():
        task = current_task()
        with rolled_back(app) as tx:
            tx.signal_job(task.id, "approved")
            calls.step("fee", on=tx)
            task.checkpoint("row", 1, on=tx)
        with pytest.raises(TimeoutError):
            task.wait_signal("approved", timeout=0)
        assert task.attempt == 2
        return task.restore("row", 0), task.wait_signal("sent before")

    job = app.task(name="flow", retries=1)(flow).enqueue()
    job.signal("sent before", "yes")
    assert list(job.result()) == [0, "yes"]
    assert calls == ["fee", "fee"]


def test_a_first_step_without_on_is_refused_before_it_runs(app):
    calls = Calls()

    def flow():
        with app.mq.transaction():
            calls.step("fee")

    with pytest.raises(mqlite.JobFailed, match="pass that transaction as on="):
        run(app, flow)
    assert calls == []


@pytest.mark.parametrize("app", ["file"], indirect=True)
@pytest.mark.parametrize("has_connection", [False, True])
def test_other_steps_still_read_once_through_the_worker(app, reads, tmp_path, has_connection):
    def flow():
        with closing(sqlite3.connect(tmp_path / "app.db")) as db:
            for number in range(50):
                with db:
                    db.execute("BEGIN")
                    task = current_task().using(on=db if has_connection else None)
                    task.step(str(number), int)
        return current_task().wait_signal("go")

    job = app.task(name="flow", retries=0)(flow).enqueue()
    job.signal("go", 7)
    assert job.result() == 7
    assert reads == {(mqlite.Embedded, ReadHistory): 1}
