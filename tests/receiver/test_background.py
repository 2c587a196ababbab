"""Handlers next to a program's main work, and starts during an outage."""

import asyncio
import signal
import socket
import sqlite3
import threading
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from functools import partial

import pytest

import mqlite
from mqlite import testing
from mqlite.receiver.frontend import runs
from support.external import free_port
from support.patience import PATIENCE_S, eventually, start


@pytest.fixture
def mq(tmp_path):
    with mqlite.open(tmp_path / "mq.db") as mq:
        yield mq


def subscribed(handler=lambda _: None, **options):
    workers = mqlite.Workers()
    workers.subscriber("orders", "billing", **options)(handler)
    return workers


def test_each_block_subscribes_and_drains(mq):
    started, before = threading.Semaphore(0), signal.getsignal(signal.SIGTERM)

    def bill(_):
        started.release()
        eventually(lambda: not consumers.healthy)

    workers = subscribed(bill)
    for _ in range(2):
        with workers.background(mq) as consumers:
            mq.publish("orders", "x")
            assert started.acquire(timeout=PATIENCE_S)
            assert consumers.healthy
            assert signal.getsignal(signal.SIGTERM) == before
        assert mq.stats("billing").total == 0
        workers.stop()


def test_a_permanent_error_is_raised_before_the_block(mq):
    mq.create_queue("billing")
    mq.worker("missing")(lambda _: None)
    for workers, error in (subscribed(), mqlite.NameConflict), (mq.workers, mqlite.NotFound):
        with pytest.raises(error), workers.background(mq):
            pytest.fail("the block began")


def test_a_later_error_is_logged_and_raised_at_the_end(mq, caplog):
    async def main():
        async with subscribed(on_error=lambda *_: None).background(
            mqlite.AsyncEmbedded(mq.opened)
        ) as consumers:
            mq.unsubscribe("orders", "billing")
            await asyncio.to_thread(eventually, lambda: "handlers have stopped" in caplog.text)
            assert not consumers.healthy

    with pytest.raises(mqlite.NotFound):
        asyncio.run(main())


@pytest.mark.slow
def test_a_start_is_retried_until_it_is_stopped_or_succeeds(mq, caplog):
    workers, address = subscribed(), f"127.0.0.1:{free_port()}"
    with mqlite.connect(f"http://{address}", token="mqk_a") as client:
        running = start(workers.run, client)
        eventually(lambda: "cannot start" in caplog.text)
        workers.stop()
        assert running.result(PATIENCE_S)
        with workers.background(client) as consumers, mq.serving(address, tokens=["mqk_a"]):
            eventually(mq.list_workers)
            assert consumers.healthy
            workers.stop()


def test_a_stop_during_the_start_is_obeyed(mq, tmp_path):
    workers = subscribed()
    workers.on_child_start(workers.stop)
    assert start(workers.run, mq).result(PATIENCE_S)

    app = mqlite.App(tmp_path / "mq.db")
    app.task(lambda: None, name="nothing")

    async def main():
        running = asyncio.create_task(app.arun())
        await asyncio.sleep(0)
        app.stop()
        return await asyncio.wait_for(running, PATIENCE_S)

    assert asyncio.run(main())
    app.close()


async def commit(message):
    yield
    raise OSError("commit failed")


def annotated(message) -> AbstractAsyncContextManager[None]:
    return asynccontextmanager(commit)(message)


class Commit(AbstractAsyncContextManager):
    def __init__(self, message):
        pass

    async def __aexit__(self, *_):
        raise OSError("commit failed")


@pytest.mark.parametrize(
    "hook", [commit, partial(commit), asynccontextmanager(commit), annotated, Commit]
)
def test_async_hooks(hook):
    app = mqlite.App()
    app.around_job(hook)

    @app.task(name="pay", retries=0)
    async def pay():
        pass

    def plain(_):
        pass

    with testing.open_app(app) as mq:
        with pytest.raises(mqlite.JobFailed, match="commit failed"):
            pay.enqueue().result()
        mq.enqueue("default", subject="unknown")
        assert testing.work(app)["default"].released == 1

        app.task(plain, name="plain")
        workers = subscribed(plain)
        workers.around_job(hook)
        for run in partial(testing.work, app), partial(workers.run, mq):
            with pytest.raises(mqlite.InvalidArgument, match="plain function 'plain'"):
                run()


def test_an_undeclared_async_hook_is_not_skipped(mq):
    workers = subscribed()
    workers.around_job(lambda message: Commit(message.text))
    workers.prepare(mq)
    mq.publish("orders", "x")
    with pytest.raises(mqlite.InvalidArgument, match="is async"):
        testing.work(mq, workers, raise_errors=True)


def test_a_raised_complete_commits(mq):
    async def bill(_):
        raise mqlite.Complete

    workers = subscribed(bill)
    workers.around_job(commit)
    workers.prepare(mq)
    mq.publish("orders", "x")
    with pytest.raises(OSError, match="commit failed"):
        asyncio.run(testing.work_async(mqlite.AsyncEmbedded(mq.opened), workers, raise_errors=True))


def test_a_stop_reaches_a_scheduled_run_but_no_later_one(mq):
    workers, app = subscribed(lambda _: workers.stop()), mqlite.App(mq)
    app.task(lambda: None, name="nothing")
    run = partial(workers.run_async, mqlite.AsyncEmbedded(mq.opened))

    async def main():
        for begin, stop in (run, workers.stop), (app.arun, app.stop):
            running = asyncio.create_task(begin())
            stop()
            await running
        workers.prepare(mq)
        for wrap in asyncio.create_task, lambda call: call:
            mq.publish("orders", "x")
            workers.stop()
            await wrap(run())
            assert mq.stats("billing").total == 0

    asyncio.run(asyncio.wait_for(main(), PATIENCE_S))


def test_a_silent_broker_delays_neither_end_of_the_block(monkeypatch, caplog):
    monkeypatch.setattr(runs, "_SILENCE_S", 0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = mqlite.connect(f"http://127.0.0.1:{silent.getsockname()[1]}")
        with subscribed().background(client):
            assert "does not respond" in caplog.text
    client.close()


@pytest.mark.realtime
def test_a_block_waits_for_a_long_migration(tmp_path, monkeypatch):
    def open_slowly():
        assert not has_begun.wait(2)
        return mqlite.open(tmp_path / "mq.db")

    async def serve(app):
        async with app.amq, subscribed().background(app.amq):
            has_begun.set()
            await app.amq.publish("orders", "placed")

    has_begun = threading.Event()
    monkeypatch.setattr(runs, "_SILENCE_S", 1.5)
    asyncio.run(serve(mqlite.App(open_slowly)))


@pytest.mark.realtime
def test_a_block_waits_for_a_busy_database(tmp_path, monkeypatch):
    async def serve(path):
        async with await mqlite.open_async(path) as mq:
            with closing(sqlite3.connect(path)) as other:
                other.execute("BEGIN IMMEDIATE")
                asyncio.get_running_loop().call_later(1, other.rollback)
                async with subscribed().background(mq):
                    assert await mq.list_subscriptions()

    monkeypatch.setattr(runs, "_SILENCE_S", 0.1)
    asyncio.run(serve(tmp_path / "mq.db"))


def test_an_async_block_begins_in_a_test_that_has_replaced_sleep(mq, monkeypatch):
    async def serve(app):
        async with app.amq, subscribed().background(app.amq) as consumers:
            assert consumers.healthy

    monkeypatch.setattr(asyncio, "sleep", None)  # With a mock, a failure would be an endless loop.
    asyncio.run(serve(mqlite.App(mq)))


def test_a_drain_that_times_out_is_reported(mq):
    started, finish = threading.Event(), threading.Event()
    workers = subscribed(lambda _: (started.set(), finish.wait(PATIENCE_S)), drain_timeout=0)
    workers.prepare(mq)
    mq.publish("orders", "x")
    with pytest.warns(UserWarning, match="had not finished"), workers.background(mq):
        assert started.wait(PATIENCE_S)
    finish.set()


def test_hung_threads_suspend_only_their_subscriber_until_they_return(mq):
    responds, billed = threading.Event(), []
    workers = subscribed(billed.append)
    options = {"timeout": 0.2, "concurrency": 10, "retry_initial_delay": 0}
    workers.subscriber("orders", "mail", **options)(lambda _: responds.wait(PATIENCE_S))
    with workers.background(mq) as consumers:
        mq.publish_batch("orders", ["during"] * 40)
        eventually(lambda: not consumers.healthy)
        mq.publish("orders", "later")
        eventually(lambda: len(billed) == 41 and not mq.stats("mail").locked)
        assert mq.stats("mail").active == 41
        responds.set()
        eventually(lambda: consumers.healthy and not mq.stats("mail").total)


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_deleted_subscription_ends_only_its_own_handler(mq, caplog, is_remote):
    workers = subscribed((billed := []).append)
    workers.subscriber("orders", "mail")(lambda _: None)

    def serve(handle):
        with workers.background(handle) as consumers:
            mq.unsubscribe("orders", "mail")
            eventually(lambda: not consumers.healthy)
            mq.publish("orders", "later")
            eventually(lambda: billed)

    with (
        mq.serving(tokens="off") as url,
        mqlite.connect(url) as client,
        pytest.raises(mqlite.NotFound, match="mail"),
    ):
        serve(client if is_remote else mq)
    assert "a background handler has stopped: queue 'mail'" in caplog.text
