"""When an event loop runs an operation itself, and when it uses the writer thread."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest

from mqlite.engine.statements import Sql
from mqlite.engine.steps import Insert, Operation, OperationSteps, Statement
from mqlite.errors import Unavailable
from mqlite.stores.sqlite import SqliteStore
from mqlite.stores.sqlite.loop_stalls import StallDetector
from stores.toys import INTO_PAYLOADS, PAYLOAD, bodies, foreign, put

SLOW_S = 0.05


def where(
    *, size: int = 0, brief: bool = True, lasting: float = 0, may_be_lost: bool = True
) -> Operation[str]:
    """Writes a row, and tells the thread that does it."""

    def steps() -> OperationSteps[str]:
        yield Insert(INTO_PAYLOADS, PAYLOAD, [(b"x",)])
        time.sleep(lasting)
        return threading.current_thread().name

    return Operation("where", steps, estimated_bytes=size, is_quick=brief, may_be_lost=may_be_lost)


HERE = threading.main_thread().name
WRITER = "mqlite-writer"


@contextmanager
def file_locked(store: SqliteStore) -> Iterator[None]:
    """By another program; it lets go when the loop is free to go on."""
    other = foreign(Path(str(store.location.path)))
    other.execute("BEGIN IMMEDIATE")
    asyncio.get_running_loop().call_later(0.01, other.rollback)
    yield
    other.close()


@contextmanager
def log_copied(store: SqliteStore) -> Iterator[None]:
    """The next write begins the log anew, and waits for the disk."""
    store.vacuum()
    yield


@pytest.mark.parametrize(
    ("prepared", "operation", "thread"),
    [
        (nullcontext, where(), HERE),
        (nullcontext, where(may_be_lost=False), WRITER),
        (nullcontext, where(brief=False), WRITER),
        (nullcontext, where(size=2**20), WRITER),
        (file_locked, where(), WRITER),
        (log_copied, where(), WRITER),
    ],
)
@pytest.mark.parametrize("alone", [False, True])
def test_each_kind_of_operation_runs_on_the_expected_thread(
    alone: bool,
    store: SqliteStore,
    prepared: Callable[[SqliteStore], AbstractContextManager[None]],
    operation: Operation[str],
    thread: str,
) -> None:
    async def scenario() -> str:
        await store.run_async(put(b"the log has begun"))
        with prepared(store):
            if not alone:
                return await store.run_async(operation)
            told = asyncio.get_running_loop().create_future()
            store.submit(operation, told, is_only_request=True)
            assert told.done() == (thread == HERE)
            return await told

    assert asyncio.run(scenario()) == thread


@pytest.mark.parametrize(
    ("level", "may_be_lost", "thread"), [("FULL", True, WRITER), ("OFF", False, HERE)]
)
def test_a_commit_that_waits_for_the_disk_holds_up_no_loop(
    path: Path, level: str, may_be_lost: bool, thread: str
) -> None:
    store = SqliteStore(path, synchronous=level)
    store.run(put(b"the log has begun"))
    assert asyncio.run(store.run_async(where(may_be_lost=may_be_lost))) == thread
    store.close()


def test_concurrent_operations_run_on_the_writer_thread(store: SqliteStore) -> None:
    async def scenario() -> list[str]:
        await store.run_async(put(b"the log has begun"))
        return await asyncio.gather(*[store.run_async(where()) for _ in range(3)])

    assert asyncio.run(scenario()) == [WRITER] * 3


def test_a_loop_that_stalls_repeatedly_hands_writes_to_the_writer_thread(
    store: SqliteStore,
) -> None:
    """As by a slow disk."""

    async def scenario() -> list[str]:
        await store.run_async(put(b"the log has begun"))
        return [await store.run_async(where(lasting=SLOW_S)) for _ in range(4)]

    first, *_, last = asyncio.run(scenario())
    assert (first, last) == (HERE, WRITER)


def test_only_three_stalls_in_a_row_stop_inline_writes() -> None:
    stalls = StallDetector()
    for seconds in (1.0, 1.0, 0.0, 1.0, 1.0):
        stalls.record_duration(seconds)
        assert not stalls.is_stall_likely
    stalls.record_duration(1.0)
    assert stalls.is_stall_likely


def test_other_tasks_run_between_two_inline_operations(store: SqliteStore) -> None:
    async def scenario() -> None:
        rounds = 0

        async def other() -> None:
            nonlocal rounds
            while True:
                rounds += 1
                await asyncio.sleep(0)

        store.run(put(b"the log has begun"))
        beside = asyncio.create_task(other())
        for done in range(20):
            assert rounds >= done
            await store.run_async(where())
        beside.cancel()

    asyncio.run(scenario())


def test_a_failed_inline_operation_writes_nothing(store: SqliteStore) -> None:
    def failing() -> OperationSteps[Any]:
        yield Insert(INTO_PAYLOADS, PAYLOAD, [(b"never",)])
        yield Statement(Sql.write("INSERT INTO nowhere VALUES (1)"))

    async def scenario() -> None:
        await store.run_async(put(b"first"))
        with pytest.raises(Exception, match="nowhere"):
            await store.run_async(Operation("failing", failing, is_quick=True))
        call = asyncio.ensure_future(store.run_async(where()))
        await asyncio.sleep(0)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call

    asyncio.run(scenario())
    assert store.run(bodies()) == [b"first"]


def test_an_inline_operation_times_out_while_another_connection_writes(store: SqliteStore) -> None:
    other = foreign(Path(str(store.location.path)))

    async def scenario() -> None:
        await store.run_async(put(b"the log has begun"))
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(Unavailable):
            await store.run_async(where(), timeout=0.01)

    asyncio.run(scenario())
    other.close()
