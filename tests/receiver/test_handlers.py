"""Which callables are handlers, what their results mean, and what runs them."""

from __future__ import annotations

import asyncio
import logging
import re
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Any

import pytest

import mqlite
from mqlite import (
    Abandon,
    Complete,
    Defer,
    InvalidArgument,
    LockLost,
    Outcome,
    Reject,
    Snooze,
    Unavailable,
)
from mqlite.receiver.state import Claim
from mqlite.requests import settling
from mqlite.requests.base import Request
from mqlite.testing import drain, drain_async
from mqlite.testing.fixtures import async_mq, mq, mq_clock
from support.patience import PATIENCE_S, eventually, start

__all__ = ["async_mq", "mq", "mq_clock"]


@pytest.fixture(autouse=True)
def queue(mq: mqlite.Embedded) -> None:
    mq.create_queue("q", max_delivery_count=2)
    mq.send("q", "1")


def generator(message: Any) -> Iterator[None]:
    yield


async def async_generator(message: Any) -> AsyncIterator[None]:
    yield


async def process(message: Any) -> None:
    pass


REFUSED: list[tuple[Any, dict[str, Any], str]] = [
    (None, {}, "handler must be a function, got NoneType"),
    ("handle", {}, "handler must be a function, got str"),
    (5, {}, "handler must be a function, got int"),
    (generator, {}, "must not be a generator"),
    (async_generator, {}, "must not be a generator"),
    (lambda: None, {}, "handler must take the message"),
    (lambda message, other: None, {}, "handler must take the message"),
    (lambda message, *, other: None, {}, "handler must take the message"),
    (lambda: None, {"type": int}, "handler must take the value"),
    (lambda value, message, other: None, {"type": int}, "handler must take the value"),
]


@pytest.mark.parametrize(("handler", "options", "complaint"), REFUSED)
def test_an_invalid_handler_is_refused_before_any_claim(
    mq: mqlite.Embedded, handler: Any, options: Any, complaint: str
) -> None:
    with pytest.raises(InvalidArgument, match=complaint):
        mqlite.Workers().worker("q", **options)(handler)
    with pytest.raises(InvalidArgument, match=complaint):
        mq.receiver("q", **options).run(handler)
    [message] = mq.peek("q")
    assert (message.state, message.delivery_count) == ("active", 0)


@pytest.mark.parametrize("handler", [lambda *all: None, lambda message, n=1: None, print, str])
def test_any_callable_that_takes_a_message_is_a_handler(
    mq: mqlite.Embedded, handler: Callable[..., Any]
) -> None:
    assert drain(mq, "q", handler).completed == 1


@pytest.mark.parametrize("unfinished", [generator, async_generator, process])
def test_returning_a_coroutine_or_generator_is_a_failure(
    mq: mqlite.Embedded, async_mq: mqlite.AsyncEmbedded, unfinished: Callable[[Any], Any]
) -> None:
    async def handle(message: Any) -> Any:
        return unfinished(message)

    reports: list[BaseException] = []
    mq.create_queue("tasks", max_delivery_count=1)
    mq.send("tasks", "2")
    options: Any = {"on_error": lambda error, message: reports.append(error)}
    counts = drain(mq, "q", lambda message: unfinished(message), **options)
    assert (counts.completed, counts.abandoned) == (0, 2)
    counts = asyncio.run(drain_async(async_mq, "tasks", handle, **options))
    assert (counts.completed, counts.abandoned) == (0, 1)
    assert [type(error) for error in reports] == [InvalidArgument] * 3
    kind = "coroutine|generator|async_generator"
    expected = rf"the handler's return value of type ({kind}) is never awaited"
    assert re.match(expected, str(reports[0]))


class NotNow(Snooze):
    def __init__(self) -> None:
        super().__init__("1h")


class Later(Abandon):
    def __init__(self) -> None:
        super().__init__("1h")


class Careless(Reject):
    def __init__(self) -> None:
        pass


class Aside(Defer):
    pass


@pytest.mark.parametrize(
    ("outcome", "counted", "state"),
    [
        (NotNow(), "snoozed", "scheduled"),
        (Later(), "abandoned", "scheduled"),
        (Careless(), "rejected", "dead_lettered"),
        (Aside(), "deferred", "deferred"),
    ],
)
def test_a_subclass_of_an_outcome_acts_like_its_base(
    mq: mqlite.Embedded, outcome: Outcome, counted: str, state: str
) -> None:
    def handle(message: Any) -> None:
        raise outcome

    assert drain(mq, "q", handle) == mqlite.Counts(**{counted: 1})
    assert mq.peek("q")[0].state == state


def test_a_message_whose_handler_cancels_its_task_is_dead_lettered_in_the_end(
    mq: mqlite.Embedded, async_mq: mqlite.AsyncEmbedded
) -> None:
    async def handle(message: Any) -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        if message.delivery_count >= 5:  # without a bound it would go on for ever
            receiver.stop()
        await asyncio.sleep(0)

    async def main() -> None:
        running = asyncio.ensure_future(receiver.run(handle))
        while not (mq.stats("q").dead_lettered or running.done()):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        receiver.stop()
        await running

    receiver = async_mq.receiver("q")
    asyncio.run(asyncio.wait_for(main(), PATIENCE_S))
    assert receiver.counts == mqlite.Counts(abandoned=2)


def test_a_receiver_works_with_an_eager_task_factory(
    mq: mqlite.Embedded, async_mq: mqlite.AsyncEmbedded
) -> None:
    """As with `asyncio.eager_task_factory`: a handler can have ended before its task is known."""

    def eager(
        loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any], **options: Any
    ) -> Any:
        name = getattr(work, "__qualname__", "")
        if not name.endswith("Tasks._call"):
            return asyncio.Task(work, loop=loop, **options)
        ended = loop.create_future()
        with pytest.raises(StopIteration):
            work.send(None)
        ended.set_result(None)
        return ended

    async def handle(message: Any) -> None:
        receiver.stop()

    async def main() -> bool:
        asyncio.get_running_loop().set_task_factory(eager)
        return await receiver.run(handle)

    receiver = async_mq.receiver("q", drain_timeout=1)
    assert asyncio.run(main())
    assert receiver.counts == mqlite.Counts(completed=1)


def test_a_receiver_works_with_fewer_threads_than_requested(
    mq: mqlite.Embedded, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = threading.Thread.start

    def limited(thread: threading.Thread) -> None:
        if thread.name.startswith("mqlite handler") and thread.name != "mqlite handler 1":
            raise RuntimeError("can't start new thread")
        begin(thread)

    monkeypatch.setattr(threading.Thread, "start", limited)
    mq.send_batch("q", ["more"] * 20)
    receiver = mq.receiver("q", concurrency=8)
    running = start(receiver.run, lambda message: None)
    eventually(lambda: receiver.counts.completed == 21)
    receiver.stop()
    assert running.result(PATIENCE_S)


def test_the_run_fails_and_releases_its_message_if_no_thread_can_start(
    mq: mqlite.Embedded, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = threading.Thread.start

    def limited(thread: threading.Thread) -> None:
        if thread.name.startswith("mqlite handler"):
            raise RuntimeError("can't start new thread")
        begin(thread)

    monkeypatch.setattr(threading.Thread, "start", limited)
    receiver = mq.receiver("q", on_error=lambda error, message: None)
    with pytest.raises(RuntimeError, match="can't start"):
        receiver.run(lambda message: None)
    [message] = mq.peek("q")
    assert (message.state, message.delivery_count) == ("active", 0)


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("ends_just_before_the_wait", [False, True])
def test_a_settlement_in_another_thread_of_the_handler_is_waited_for(
    mq: mqlite.Embedded,
    monkeypatch: pytest.MonkeyPatch,
    fails: bool,
    ends_just_before_the_wait: bool,
) -> None:
    class Returned(Complete):
        def __init__(self) -> None:
            super().__init__()
            if not ends_just_before_the_wait:
                returned.set()

    def wait_too_late(claim: Claim, callback: Callable[[], object]) -> bool:
        returned.set()
        assert ended.wait(PATIENCE_S)
        return call_when_settlement_ends(claim, callback)

    def complete_later(request: Request[Any]) -> Any:
        if isinstance(request, settling.Complete):
            begun.set()
            assert returned.wait(PATIENCE_S)
            if fails:
                raise Unavailable("not now", reason="busy")
        return do(request)

    def settle(message: Any) -> None:
        with suppress(Unavailable):
            message.complete()
        ended.set()

    def handle(message: Any) -> type[Outcome]:
        threading.Thread(target=settle, args=[message]).start()
        assert begun.wait(PATIENCE_S)
        return Returned

    returned, begun, ended = threading.Event(), threading.Event(), threading.Event()
    call_when_settlement_ends = Claim.call_when_settlement_ends
    if ends_just_before_the_wait:
        monkeypatch.setattr(Claim, "call_when_settlement_ends", wait_too_late)
    do = mq.do
    monkeypatch.setattr(mq, "do", complete_later)
    receiver = mq.receiver("q")
    running = start(receiver.run, handle)
    eventually(lambda: not mq.stats("q").total)
    receiver.stop()
    assert running.result(PATIENCE_S)
    assert receiver.counts == mqlite.Counts(completed=1)


def test_a_lease_that_a_handler_finds_lost_is_counted(
    mq: mqlite.Embedded, caplog: pytest.LogCaptureFixture
) -> None:
    def handle(message: Any) -> None:
        receiver.stop()
        mq.defer(message.queue, *message.lease)  # as somebody else would
        with pytest.raises(LockLost):
            message.complete()
        assert message.lost

    caplog.set_level("INFO", "mqlite.receiver")
    reports: list[BaseException] = []
    receiver = mq.receiver("q", on_error=lambda error, message: reports.append(error))
    assert receiver.run(handle)
    assert receiver.counts == mqlite.Counts(lost=1)
    assert [type(error) for error in reports] == [LockLost]
    assert "lost message 1 of 'q' in " in caplog.text


def test_a_log_that_fails_stops_nothing(
    mq: mqlite.Embedded, monkeypatch: pytest.MonkeyPatch
) -> None:
    def disk_full(record: logging.LogRecord) -> bool:
        raise OSError("disk full")

    def handle(message: Any) -> None:
        raise ValueError("no good")

    logger = logging.getLogger("mqlite.receiver")
    monkeypatch.setattr(logger, "filters", [disk_full])
    receiver = mq.receiver("q", drain_timeout=0)
    running = start(receiver.run, handle)
    eventually(lambda: mq.stats("q").dead_lettered == 1)
    receiver.stop()
    assert running.result(PATIENCE_S)
    assert receiver.counts == mqlite.Counts(abandoned=2)
