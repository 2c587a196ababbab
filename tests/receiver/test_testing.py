"""What `mqlite.testing` gives to tests."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import mqlite
from mqlite import InvalidArgument, LockLost, Snooze, Workers
from mqlite.testing import (
    ManualClock,
    drain,
    drain_async,
    later,
    work,
    work_async,
)
from mqlite.testing.fixtures import async_mq, file_mq, mq, mq_clock, mq_path

__all__ = ["async_mq", "file_mq", "mq", "mq_clock", "mq_path"]


def test_handlers_run_here_and_one_after_the_other(mq: mqlite.Embedded) -> None:
    def handle(message: mqlite.Delivery) -> None:
        seen.append((message.text, threading.current_thread()))

    seen: list[Any] = []
    mq.create_queue("q")
    mq.send_batch("q", ["one", "two"])
    assert drain(mq, "q", handle).completed == 2
    assert seen == [("one", threading.main_thread()), ("two", threading.main_thread())]


def test_later_advances_the_clock(mq: mqlite.Embedded, mq_clock: ManualClock) -> None:
    seen: list[str] = []
    mq.create_queue("q")
    mq.send("q", "later", at="1h")
    before = mq_clock.now()
    later(mq, "59m")
    assert drain(mq, "q", print).completed == 0
    later(mq, "1m")
    assert drain(mq, "q", lambda message: seen.append(message.text)).completed == 1
    assert mq_clock.now() - before == 3_600_000


def test_scheduled_outbox_sends_follow_the_test_clock(
    file_mq: mqlite.Embedded, mq_path: Path
) -> None:
    file_mq.create_queue("q")
    with closing(sqlite3.connect(mq_path)) as connection, connection:
        mqlite.outbox(connection).send("q", "now")
        mqlite.outbox(connection).send("q", "later", at="1h")
    assert drain(file_mq, "q", print).completed == 1
    later(file_mq, "59m")
    assert drain(file_mq, "q", print).completed == 0
    later(file_mq, "1m")
    assert drain(file_mq, "q", print).completed == 1


def test_the_test_clock_starts_at_the_real_time(mq: mqlite.Embedded) -> None:
    mq.create_queue("q")
    mq.send("q", "later", at=datetime.now(UTC) + timedelta(hours=1))
    assert drain(mq, "q", print).completed == 0
    later(mq, "61m")
    assert drain(mq, "q", print).completed == 1


def test_drain_redelivers_a_failing_message_until_it_is_dead_lettered(mq: mqlite.Embedded) -> None:
    mq.create_queue("q", max_delivery_count=3)
    mq.send("q", "poison")
    reports: list[Any] = []
    counts = drain(mq, "q", lambda message: 1 / 0, on_error=lambda *r: reports.append(r))
    assert counts.abandoned == 3
    assert mq.stats("q").dead_lettered == 1
    assert [type(error) for error, _ in reports] == [ZeroDivisionError] * 3


def test_outcomes_that_wait_are_left_for_later(mq: mqlite.Embedded) -> None:
    mq.create_queue("q")
    mq.send("q", "again")
    assert drain(mq, "q", lambda message: Snooze("5m")).snoozed == 1
    later(mq, "5m")
    assert drain(mq, "q", lambda message: message.complete()).completed == 1


def test_a_handler_can_take_too_long(mq: mqlite.Embedded) -> None:
    def slow(message: mqlite.Delivery) -> None:
        mq.pause_queue("q")
        later(mq, "31s")
        assert message.lost
        with pytest.raises(LockLost, match="no longer locked for this handler"):
            message.complete()

    mq.create_queue("q", lock_duration="30s")
    mq.send("q", "work")
    assert drain(mq, "q", slow, on_error=lambda *_: None).lost == 1
    assert mq.stats("q").active == 1


def test_drain_async_runs_async_and_plain_handlers(async_mq: mqlite.AsyncEmbedded) -> None:
    async def main() -> None:
        async def handle(message: mqlite.AsyncDelivery) -> None:
            await async_mq.send("done", message.text)

        for queue in ("q", "done"):
            await async_mq.create_queue(queue)
        await async_mq.send("q", "work")
        assert (await drain_async(async_mq, "q", handle)).completed == 1
        assert (await drain_async(async_mq, "done", lambda message: None)).completed == 1

    asyncio.run(main())


def test_a_coroutine_function_is_refused_by_the_sync_helpers(mq: mqlite.Embedded) -> None:
    async def handle(message: Any) -> None:
        pass

    mq.create_queue("q")
    with pytest.raises(InvalidArgument, match="_async"):
        drain(mq, "q", handle)


def test_work_runs_all_workers_until_nothing_is_due(mq: mqlite.Embedded) -> None:
    for queue in ("a", "b"):
        mq.create_queue(queue)

    @mq.worker("a")
    def on_a(message: mqlite.Delivery) -> None:
        if message.text != "3":
            mq.send("b", message.text)

    @mq.worker("b")
    def on_b(message: mqlite.Delivery) -> None:
        mq.send("a", str(int(message.text) + 1))

    mq.send("a", "1")
    counts = work(mq)
    assert (counts["a"].completed, counts["b"].completed) == (3, 2)


def test_work_async_runs_the_workers_of_a_registry(
    mq: mqlite.Embedded, async_mq: mqlite.AsyncEmbedded
) -> None:
    workers = Workers()

    @workers.worker("q")
    async def handle(message: mqlite.AsyncDelivery) -> None:
        await message.complete()

    mq.create_queue("q")
    mq.send("q", "work")
    assert asyncio.run(work_async(async_mq, workers))["q"].completed == 1


def test_work_without_workers_is_refused(
    mq: mqlite.Embedded, async_mq: mqlite.AsyncEmbedded
) -> None:
    mq.worker("q")(print)
    with pytest.raises(InvalidArgument, match="there are no workers"):
        work(mq, Workers())
    with pytest.raises(InvalidArgument, match="there are no workers"):
        asyncio.run(work_async(async_mq))


def test_a_queue_with_a_clock_of_its_own_is_refused() -> None:
    with (
        mqlite.open(":memory:") as mq,
        pytest.raises(InvalidArgument, match="ManualClock"),
    ):
        later(mq, "1h")


@pytest.mark.costly
def test_nothing_is_loaded_for_it_in_production() -> None:
    program = (
        "import sys, mqlite.testing; assert 'pytest' not in sys.modules;"
        "import mqlite.receiver.frontend.receivers; assert 'pydantic' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.slow
def test_the_fixtures_work_in_a_project_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["mqlite.testing.fixtures"]\n')
    (tmp_path / "test_it.py").write_text(
        "from mqlite.testing import drain, later\n"
        "def test_it(mq, mq_clock, async_mq):\n"
        "    mq.create_queue('q'); mq.send('q', 'x', at='1m'); later(mq, '1m')\n"
        "    assert drain(mq, 'q', print).completed == 1\n"
    )
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(tmp_path)]
    subprocess.run(command, check=True, cwd=tmp_path, stdout=subprocess.DEVNULL)


@pytest.mark.parametrize("order", [SystemExit, KeyboardInterrupt])
def test_a_handler_that_wants_to_exit_abandons_its_message(
    mq: mqlite.Embedded, async_mq: mqlite.AsyncEmbedded, order: type[BaseException]
) -> None:
    def handle(message: Any) -> None:
        raise order

    async def handle_async(message: Any) -> None:
        raise order

    mq.create_queue("q")
    mq.send("q", "work")
    with pytest.raises(order):
        drain(mq, "q", handle)
    with pytest.raises(order):
        asyncio.run(drain_async(async_mq, "q", handle_async))
    [message] = mq.peek("q")
    assert (message.state, message.failure_count) == ("active", 2)


def test_the_error_for_the_wrong_kind_of_handle_names_the_right_function(
    mq: Any, async_mq: Any
) -> None:
    workers = Workers()
    workers.worker("q")(print)
    for advice, mistake in {
        "await run_async": lambda: workers.run(async_mq),
        "await work_async": lambda: work(async_mq, workers),
        "await drain_async": lambda: drain(async_mq, "q", print),
        "call run,": lambda: asyncio.run(workers.run_async(mq)),
        "call work,": lambda: asyncio.run(work_async(mq, workers)),
        "call drain,": lambda: asyncio.run(drain_async(mq, "q", print)),
    }.items():
        with pytest.raises(InvalidArgument, match=advice):
            mistake()


def _fail(cents):
    try:
        assert cents > 0
    except AssertionError as error:
        raise ValueError("not billed") from error


def test_raise_errors_raises_after_the_settlement_and_keeps_the_tracebacks(mq):
    mq.create_queue("q", retry_initial_delay="1m")
    mq.send_batch("q", ["-1", "1"])
    with pytest.raises(ValueError, match="not billed") as raised:
        drain(mq, "q", _fail, type=int, raise_errors=True)
    assert raised.traceback[-1].name == "_fail"
    assert raised.value.__cause__.__traceback__ is not None
    assert (mq.stats("q").scheduled, mq.stats("q").active) == (1, 1)
    later(mq, "1m")
    assert drain(mq, "q", _fail, type=int) == mqlite.Counts(completed=1, abandoned=1)


@pytest.mark.parametrize("helper", ["drain", "work", "drain_async", "work_async"])
@pytest.mark.parametrize(
    ("body", "returned", "text"),
    [
        ("1", KeyError("lost"), "lost"),
        ("x", None, "JSON"),
        ("1", object(), "InvalidResult"),
        ("1", mqlite.Reject("deliberate"), None),
        ("1", mqlite.Abandon("1m"), None),
    ],
)
def test_raise_errors_raises_what_the_handler_did_not_choose(
    mq, async_mq, helper, body, returned, text
):
    mq.create_queue("q")
    mq.enqueue("q", body)
    workers = Workers()
    handler = workers.worker("q", type=int)(lambda number: returned).func
    run = {
        "drain": lambda: drain(mq, "q", handler, type=int, raise_errors=True),
        "work": lambda: work(mq, workers, raise_errors=True),
        "drain_async": lambda: asyncio.run(
            drain_async(async_mq, "q", handler, type=int, raise_errors=True)
        ),
        "work_async": lambda: asyncio.run(work_async(async_mq, workers, raise_errors=True)),
    }[helper]
    if text is None:
        run()
    else:
        with pytest.raises(Exception, match=text):
            run()
    assert mq.peek("q")[0].delivery_count == 1


def test_raise_errors_overrides_that_of_an_app_for_one_call():
    app = mqlite.App(":memory:")
    bill = app.task(name="bill")(_fail)
    with mqlite.testing.open_app(app):
        bill.enqueue(-1)
        with pytest.raises(ValueError, match="not billed"):
            work(app, raise_errors=True)
        later(app, "1m")
        assert work(app)["default"].abandoned == 1


@pytest.mark.costly
def test_the_marker_applies_to_handlers_and_is_off_by_default(tmp_path):
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["mqlite.testing.fixtures"]')
    (tmp_path / "test_it.py").write_text("""
import pytest
from mqlite import testing

def run(**options):
    with testing.open_memory() as mq:
        mq.create_queue("q")
        mq.send("q", "x")
        return testing.drain(mq, "q", lambda message: 1 / 0, **options).abandoned

@pytest.mark.mqlite(raise_errors=True)
class TestMarked:
    def test_raises(self):
        pytest.raises(ZeroDivisionError, run)
        assert run(raise_errors=False) == 10

    @pytest.mark.mqlite(raise_errors=False)
    def test_overridden(self):
        assert run() == 10

@pytest.mark.mqlite(raise_error=True)
def test_misspelled():
    assert run() == 10

def test_unmarked():
    assert run() == 10
""")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout
    assert "4 passed" in ran.stdout
    assert "has no option 'raise_error'" in ran.stdout
