"""Concurrent single operations are batched into one transaction."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from time import monotonic
from typing import Any

import msgspec
import pytest

import mqlite
from mqlite.clock import ManualClock
from mqlite.embedded.handles import AsyncEmbedded
from mqlite.stores.store import LockContended
from mqlite.stores.thread_pool import OperationPool
from mqlite.stores.tickets import AsyncTicket
from stores.toys import put
from support import insight, postgres
from support.patience import PATIENCE_S, eventually, start

CALLERS = 20
_BUSY = 2
"""So many operations of a kind are under way at once; what comes meanwhile is made one."""
_SENDING = _BUSY + 1
"""The first sender runs its send itself."""


@pytest.fixture
def url() -> str:
    return postgres.fresh_schema()


@pytest.fixture
def mq(url: str) -> Iterator[mqlite.Embedded]:
    with mqlite.open(url, clock=ManualClock()) as mq:
        mq.create_queue("q")
        mq.create_queue("groups", ordering_mode="group_fifo")
        mq.send("q", b"the name is known now")
        mq.send("groups", b"so is this", group_id="first")
        yield mq


def together(mq: mqlite.Embedded, work: Callable[[int], Any], busy: int = _BUSY) -> list[Any]:
    """What each of the callers gets, or the error it is told. The server answers when the first ones
    have asked it, each alone, and all others wait behind them."""

    def run(index: int) -> Any:
        try:
            return work(index)
        except mqlite.MqliteError as error:
            return error

    store: Any = mq.core.store
    running = []
    with postgres.frozen():
        for index in range(CALLERS):
            running.append(start(run, index))
            if index < busy:
                eventually(lambda under_way=index + 1: store.pool_stats().in_use == under_way)
        eventually(lambda: insight.gathered(store) == CALLERS - busy)
    return [each.result() for each in running]


def transactions(url: str, table: str) -> int:
    """How many have written the rows that are there."""
    [(number,)] = postgres.rows(url, f"SELECT count(DISTINCT xmin::text) FROM {table}")
    return int(number)


def test_each_of_many_threads_gets_its_own_sequence_number(url: str, mq: mqlite.Embedded) -> None:
    before = transactions(url, "mqlite_messages")
    sent = together(mq, lambda index: (mq.send("q", b"%d" % index), b"%d" % index), _SENDING)
    assert transactions(url, "mqlite_messages") == before + _SENDING + 1
    assert dict(sent) == {m.seq_number: m.body for m in mq.peek("q", max_messages=CALLERS + 1)[1:]}


def test_a_message_that_cannot_be_sent_fails_alone(mq: mqlite.Embedded) -> None:
    sent = together(
        mq, lambda index: mq.send("groups", b"x", group_id="g" * (index % 10)), _SENDING
    )
    refused = [each for each in sent if not isinstance(each, int)]
    assert len(refused) == CALLERS / 10
    assert all(isinstance(each, mqlite.GroupRequired) for each in refused)
    assert mq.stats("groups").total == 1 + CALLERS - len(refused)


def test_claims_and_completions_of_threads_share_transactions(
    url: str, mq: mqlite.Embedded
) -> None:
    mq.send_batch("q", [b"x"] * (CALLERS - 3))
    claimed = together(mq, lambda index: mq.receive("q"))
    # Those who went alone may have come too late for a message.
    assert transactions(url, "mqlite_messages WHERE state = 'locked'") <= _BUSY + 1
    assert sorted(map(len, claimed)) == [0, 0, *[1] * (CALLERS - 2)]
    messages = [each for share in claimed for each in share]
    assert len({each.seq_number for each in messages}) == CALLERS - 2
    late = [msgspec.structs.replace(messages[0], lock_token=token) for token in ("old", "older")]
    done = together(mq, lambda index: [*messages, *late][index].complete())
    assert transactions(url, "mqlite_receipts") == _BUSY + 1
    assert [type(each) for each in done] == [type(None)] * (CALLERS - 2) + [mqlite.LockLost] * 2
    assert mq.stats("q").total == 0


def test_a_queue_that_is_paused_and_deleted_elsewhere(url: str, mq: mqlite.Embedded) -> None:
    with mqlite.open(url, clock=ManualClock()) as other:
        other.pause_queue("q")
        assert together(mq, lambda index: mq.receive("q")) == [[]] * CALLERS
        mq.create_queue("gone")
        assert mq.receive("gone") == []
        other.delete_queue("gone")
        refused = together(mq, lambda index: mq.send("gone", b"x"), _SENDING)
        refused += together(mq, lambda index: mq.receive("gone"))
        assert all(isinstance(each, mqlite.NotFound) for each in refused)


@pytest.mark.parametrize("tasks", [False, True])
def test_only_the_send_to_a_locked_group_waits(mq: mqlite.Embedded, tasks: bool) -> None:
    ended: list[int] = []

    def send(index: int) -> None:
        mq.send("groups", b"x", group_id=f"g{index}")
        ended.append(index)

    async def send_all() -> None:
        async def one(index: int) -> None:
            await handle.send("groups", b"x", group_id=f"g{index}")
            ended.append(index)

        handle = AsyncEmbedded(mq.opened)
        await asyncio.gather(*map(one, range(CALLERS)))

    with mq.transaction() as transaction:
        transaction.send("groups", b"first", group_id="g7")
        if tasks:
            sending = [start(asyncio.run, send_all())]
        else:
            sending = [start(send, index) for index in range(CALLERS)]
        eventually(lambda: len(ended) == CALLERS - 1)
        assert 7 not in ended
    for each in sending:
        each.result()
    assert ended[-1] == 7
    bodies = [each.body for each in mq.peek("groups", max_messages=100) if each.group_id == "g7"]
    assert bodies == [b"first", b"x"]


def test_claims_that_are_cancelled_on_their_way_are_undone(mq: mqlite.Embedded) -> None:
    mq.send_batch("q", [b"x"] * (CALLERS - 1))

    async def receive_all() -> list[Any]:
        handle = AsyncEmbedded(mq.opened)
        receiving = [asyncio.create_task(handle.receive("q")) for _ in range(CALLERS)]
        with postgres.frozen():
            await asyncio.sleep(0)  # in which all of them ask
            await asyncio.to_thread(eventually, lambda: mq.core.store.pool_stats().in_use)
            for each in receiving[::2]:
                each.cancel()
        return await asyncio.gather(*receiving, return_exceptions=True)

    ended = asyncio.run(receive_all())
    assert [len(each) for each in ended[1::2]] == [1] * (CALLERS // 2)
    eventually(lambda: mq.stats("q").active == CALLERS // 2)
    assert {each.delivery_count for each in mq.peek("q", state="active")} == {0}


def test_a_canceled_caller_of_a_contended_operation_has_nothing_to_undo() -> None:
    began, left, given_back = threading.Event(), threading.Event(), []

    def run(*_: object) -> None:
        began.set()
        assert left.wait(PATIENCE_S)
        raise LockContended

    async def leave() -> None:
        line = OperationPool(run, 1, 0)
        ticket = AsyncTicket(put(b""), monotonic() + PATIENCE_S, given_back.append)
        line.enqueue(ticket)
        assert await asyncio.to_thread(began.wait, PATIENCE_S)
        ticket.result_sink.cancel()
        left.set()
        assert await asyncio.to_thread(line.close_and_wait, PATIENCE_S)

    asyncio.run(leave())
    assert given_back == []
