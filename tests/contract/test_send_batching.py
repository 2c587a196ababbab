"""Single sends of one event loop that become one operation."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine
from typing import Any

import pytest

import mqlite
from mqlite.engine.operations import Operation
from mqlite.stores.sqlite import SqliteStore
from mqlite.stores.tickets import ResultSink

SENDERS = 10


def test_the_sends_of_a_refused_batch_are_retried_concurrently(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each is sent again by itself, and none after another: a wait for the writer, which is
    bounded, would be as many waits."""
    waiting: list[ResultSink] = []
    at_once: list[int] = []
    submit = SqliteStore.submit

    def count(
        store: SqliteStore, operation: Operation[Any], waiter: ResultSink, **options: bool
    ) -> None:
        waiting.append(waiter)
        at_once.append(sum(not each.done() for each in waiting[1:]))
        submit(store, operation, waiter, **options)

    async def send() -> list[int | BaseException]:
        async with await mqlite.open_async(":memory:") as mq:
            await mq.create_queue("q", ordering_mode="group_fifo")
            await mq.send("q", b"the name is known now", group_id="g")
            monkeypatch.setattr(SqliteStore, "submit", count)
            groups = ["g"] * (SENDERS - 1) + [""]
            sends = [mq.send("q", b"x", group_id=group) for group in groups]
            return await asyncio.gather(*sends, return_exceptions=True)

    *sent, refused = asyncio.run(send())
    assert sent == list(range(2, SENDERS + 1))
    assert isinstance(refused, mqlite.GroupRequired)
    assert at_once == list(range(SENDERS + 1))


def test_a_send_succeeds_when_the_rest_of_its_batch_is_canceled() -> None:
    async def send() -> list[int | BaseException]:
        async with await mqlite.open_async(":memory:") as mq:
            await mq.create_queue("q")
            await mq.send("q", b"the name is known now")
            sends = [asyncio.create_task(mq.send("q", b"x")) for _ in range(SENDERS)]
            await asyncio.sleep(0)  # now they are gathered
            for task in asyncio.all_tasks() - {asyncio.current_task(), sends[0]}:
                task.cancel()
            ended = await asyncio.gather(*sends, return_exceptions=True)
            return [*ended, await mq.send("q", b"after")]

    first, *ended, after = asyncio.run(send())
    assert all(isinstance(each, asyncio.CancelledError) for each in ended)
    assert [first, after] == [2, 3]


def test_sends_succeed_after_every_task_was_canceled() -> None:
    """As `asyncio.run` does it at its end, when tasks have something to say about theirs."""

    async def sender(mq: mqlite.AsyncEmbedded) -> int:
        try:
            return await mq.send("q", b"x")
        except asyncio.CancelledError:
            return await mq.send("q", b"the end")

    async def send() -> list[int]:
        async with await mqlite.open_async(":memory:") as mq:
            await mq.create_queue("q")
            await mq.send("q", b"the name is known now")
            senders = [asyncio.create_task(sender(mq)) for _ in range(SENDERS)]
            await asyncio.sleep(0)
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            return await asyncio.gather(*senders)

    assert sorted(asyncio.run(send())) == list(range(2, SENDERS + 2))


def without_context(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any]) -> Any:
    """A task factory from before Python 3.11."""
    return asyncio.Task(work, loop=loop)


TASK_FACTORIES: list[Any] = [without_context]
if sys.version_info >= (3, 12):
    TASK_FACTORIES.append(asyncio.eager_task_factory)


@pytest.mark.parametrize("factory", TASK_FACTORIES)
def test_sends_are_batched_with_a_custom_task_factory(
    factory: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    operations = 0
    submit = SqliteStore.submit

    def count(*arguments: Any, **options: bool) -> None:
        nonlocal operations
        operations += 1
        submit(*arguments, **options)

    async def send() -> list[int]:
        async with await mqlite.open_async(":memory:") as mq:
            await mq.create_queue("q")
            await mq.send("q", b"the name is known now")
            asyncio.get_running_loop().set_task_factory(factory)
            monkeypatch.setattr(SqliteStore, "submit", count)
            return await asyncio.gather(*[mq.send("q", b"x") for _ in range(SENDERS)])

    # Not uvloop's, which tells every factory a context, as old ones do not expect.
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(send()) == list(range(2, SENDERS + 2))
    assert operations == 1
