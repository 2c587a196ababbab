"""Handlers declared where they are written, and run together."""

from __future__ import annotations

import asyncio
import functools
import inspect
import pickle
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import pytest

import mqlite
from contract.ways import Blocking, World
from mqlite import InvalidArgument, NotFound, Workers
from mqlite.testing import open_memory, work
from support.patience import PATIENCE_S, eventually, start


@dataclass
class Fraction:
    top: int
    bottom: int


@pytest.mark.parametrize(
    ("protocol", "handles"),
    [
        (mqlite.MQ, (mqlite.Embedded, mqlite.Client)),
        (mqlite.AsyncMQ, (mqlite.AsyncEmbedded, mqlite.AsyncClient)),
    ],
)
def test_the_protocol_has_the_public_names_that_all_handles_share(
    protocol: type, handles: tuple[type, type]
) -> None:
    assert public(handles[0]) & public(handles[1]) == public(protocol)


def public(kind: type) -> set[str]:
    return {name for name in dir(kind) if not name.startswith("_")}


@pytest.mark.parametrize("way", ["sync", "http"])
def test_workers_of_a_sync_queue(world: World) -> None:
    mq: Any = world.mq
    for queue in ("orders", "mails"):
        mq.create_queue(queue)
    done = threading.Event()

    @mq.worker("orders", type=dict, concurrency=2)
    def on_order(order: dict[str, int]) -> None:
        mq.send("mails", f"order {order['id']}")

    @mq.worker("mails")
    def on_mail(message: mqlite.Delivery) -> None:
        seen.append(message.text)
        done.set()

    seen: list[str] = []
    mq.send("orders", '{"id": 1}')
    run = start(mq.run_workers)
    assert done.wait(PATIENCE_S)
    eventually(lambda: {each.completed for each in mq.workers.counts.values()} == {1})
    mq.workers.stop()
    assert run.result(PATIENCE_S) is True
    assert seen == ["order 1"]
    assert on_order({"id": 2}) is None  # type: ignore[func-returns-value]


@pytest.mark.parametrize("way", ["async", "http_async"])
def test_workers_of_an_async_queue(world: World) -> None:
    mq: Any = world.mq
    assert isinstance(mq, Blocking)
    for queue in ("orders", "mails"):
        mq.create_queue(queue)
    done = threading.Event()

    @mq.inner.worker("orders")
    async def on_order(message: mqlite.AsyncDelivery) -> None:
        threads.append(threading.current_thread().name)
        await mq.inner.send("mails", message.text)

    @mq.inner.worker("mails")
    def on_mail(message: mqlite.Delivery) -> None:
        threads.append(threading.current_thread().name)
        message.complete()
        done.set()

    threads: list[str] = []
    mq.send("orders", "one")
    run = mq.loop.start(mq.inner.run_workers())
    assert done.wait(PATIENCE_S)
    mq.inner.workers.stop()
    assert run.result(PATIENCE_S) is True
    assert threads == [mq.loop.thread.name, "mqlite handler 1"]


@pytest.mark.parametrize("way", ["sync"])
def test_one_failing_worker_stops_all_workers(world: World) -> None:
    workers = Workers()
    world.mq.create_queue("there")
    workers.worker("there")(print)
    workers.worker("nowhere", on_error=lambda error, message: None)(print)
    with pytest.raises(NotFound):
        start(workers.run, world.mq).result(PATIENCE_S)


@pytest.mark.parametrize("way", ["sync", "http", "async", "http_async"])
def test_a_declared_handler_has_send_and_send_batch(world: World) -> None:
    mq: Any = world.mq
    mq.create_queue("orders")
    workers = Workers()
    seen: list[tuple[int, str]] = []

    @workers.worker("orders", type=dict)
    def on_order(order: dict[str, int], message: mqlite.Delivery) -> None:
        seen.append((order["id"], message.subject))

    now = world.clock.now()
    if isinstance(mq, Blocking):
        mq.loop.run(on_order.send(mq.inner, {"id": 1}, subject="a"))
        _, later = mq.loop.run(on_order.send_batch(mq.inner, [{"id": 2}, {"id": 3}], delay="5s"))
    else:
        on_order.send(mq, {"id": 1}, subject="a")
        _, later = on_order.send_batch(mq, [{"id": 2}, {"id": 3}], delay="5s")
    assert mq.peek("orders", from_seq=later)[0].visible_at_ms == now + 5000
    world.later(5000)
    work(world.handle.blocking(), workers)
    assert seen == [(1, "a"), (2, ""), (3, "")]


@pytest.mark.parametrize("way", ["sync", "async"])
def test_calling_a_declared_handler_returns_its_declared_type(world: World) -> None:
    mq: Any = world.mq
    mq.create_queue("numbers")
    workers = Workers()

    @workers.worker("numbers", type=int)
    def halve(number: int) -> Fraction:
        return Fraction(number, 2)

    @workers.worker("more", type=int)
    def undeclared(number: int):  # type: ignore[no-untyped-def]
        return Fraction(number, 2)

    mq.create_queue("more")
    run = start(workers.run, world.handle.blocking())
    answers: list[Any] = []
    for handler in (halve, undeclared):
        if isinstance(mq, Blocking):
            answers.append(mq.loop.run(handler.call(mq.inner, 3, timeout="20s")))
        else:
            answers.append(handler.call(mq, 3, timeout="20s"))
    workers.stop()
    run.result(PATIENCE_S)
    assert answers == [Fraction(3, 2), {"top": 3, "bottom": 2}]


@Workers().worker("q")
async def declared(message: mqlite.AsyncDelivery) -> None:
    """What it does."""


def test_a_declared_handler_keeps_its_docstring_and_can_be_pickled() -> None:
    assert inspect.iscoroutinefunction(declared)
    assert inspect.getdoc(declared) == "What it does."
    assert pickle.loads(pickle.dumps(declared)) is declared


def test_a_queue_has_one_worker() -> None:
    workers = Workers()
    workers.worker("q")(print)
    with pytest.raises(InvalidArgument, match="queue 'q' already has a worker"):
        workers.worker("q")(print)


def test_options_are_checked_where_they_are_written() -> None:
    with pytest.raises(InvalidArgument, match="concurrency"):
        Workers().worker("q", concurrency=0)


@pytest.mark.parametrize("way", ["sync"])
def test_running_without_workers_is_refused(world: World) -> None:
    with pytest.raises(InvalidArgument, match="no workers"):
        world.mq.run_workers()


@pytest.mark.parametrize("way", ["sync", "http"])
def test_a_coroutine_function_needs_an_async_queue(world: World) -> None:
    async def handle(message: Any) -> None:
        pass

    class Handler:
        async def __call__(self, message: Any) -> None:
            pass

    for handler in (handle, Handler()):
        with pytest.raises(InvalidArgument, match="open_async or connect_async"):
            world.mq.receiver("q").run(handler)


@pytest.mark.parametrize("way", ["sync"])
def test_a_plain_function_that_returns_a_coroutine_has_failed(world: World) -> None:
    async def handle(message: Any) -> None:
        pass

    reports: list[BaseException] = []
    world.mq.create_queue("q", max_delivery_count=1)
    world.mq.send("q", "work")
    receiver = world.mq.receiver("q", on_error=lambda error, message: reports.append(error))
    run = start(receiver.run, lambda message: handle(message))
    eventually(lambda: world.mq.stats("q").dead_lettered == 1)
    receiver.stop()
    run.result(PATIENCE_S)
    assert "async def" in str(reports[0])


@pytest.mark.parametrize("way", ["async"])
def test_the_callers_context_is_the_handlers(world: World) -> None:
    from contextvars import ContextVar

    tenant: ContextVar[str] = ContextVar("tenant", default="")
    seen: list[str] = []

    async def handle(message: Any) -> None:
        seen.append(tenant.get())
        tenant.set("leaked")

    async def main() -> None:
        tenant.set("acme")
        mq: Any = world.mq
        receiver = mq.inner.receiver("q")
        running = asyncio.ensure_future(receiver.run(handle))
        while len(seen) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        receiver.stop()
        await running

    world.mq.create_queue("q")
    world.mq.send_batch("q", ["one", "two"])
    asyncio.run(main())
    assert seen == ["acme", "acme"]


def test_an_async_on_error_callback_is_refused() -> None:
    async def on_error(error: BaseException, message: Any) -> None: ...

    with pytest.raises(InvalidArgument, match="on_error must be a plain function"):
        Workers().worker("q", on_error=on_error)


class Point(NamedTuple):
    x: int


@pytest.mark.parametrize(
    "annotation", [Fraction, Point, dict, str, dict[str, int] | None, list[dict]]
)
@pytest.mark.parametrize("options", [{}, {"batch": 10}])
def test_a_forgotten_type_is_refused_where_it_is_declared(annotation, options) -> None:
    def divide(fraction): ...

    divide.__annotations__["fraction"] = annotation
    with pytest.raises(InvalidArgument, match=r"'fraction' gets the message.*pass type="):
        Workers().worker("q", **options)(divide)


@pytest.mark.parametrize("annotation", [Iterator[mqlite.Delivery], set[mqlite.Delivery]])
def test_a_batch_handler_may_name_another_container_of_messages(annotation) -> None:
    def handle(messages):
        seen.extend(each.text for each in messages)

    seen, workers = [], Workers()
    handle.__annotations__["messages"] = annotation
    workers.worker("q", batch=10)(handle)
    with open_memory() as mq:
        mq.create_queue("q")
        mq.send_batch("q", ["a", "b"])
        work(mq, workers)
    assert seen == ["a", "b"]


def test_a_receiver_warns_of_a_forgotten_type(caplog) -> None:
    def handle(order: dict) -> None:
        receiver.stop()

    with mqlite.open(":memory:") as mq:
        mq.create_queue("q")
        mq.send("q", json={})
        (receiver := mq.receiver("q")).run(handle)
    assert "'order' gets the message, but is annotated as dict; pass type=" in caplog.text


def test_a_decorator_may_decode_for_an_annotated_handler(caplog) -> None:
    def handle(message: dict) -> None:
        seen.append(message)

    @functools.wraps(handle)
    def decoding(message):
        return handle(message.json())

    seen, workers = [], Workers()
    workers.worker("q")(decoding)
    assert "unless a decorator decodes" in caplog.text
    with open_memory() as mq:
        mq.create_queue("q")
        mq.send("q", json={"id": 7})
        work(mq, workers)
    assert seen == [{"id": 7}]


def test_an_annotation_that_fits_a_message_needs_no_type(caplog) -> None:
    def divide(fraction: Fraction) -> None: ...

    Workers().worker("q", type=Fraction)(divide)
    lists = (list, list[mqlite.Delivery], mqlite.Delivery | None)
    for fitting in (mqlite.Message, mqlite.AsyncDelivery, Any, object, "NotImported", *lists):
        divide.__annotations__["fraction"] = fitting
        Workers().worker("q")(divide)
    assert "pass type=" not in caplog.text
