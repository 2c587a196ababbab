"""Every operation, interrupted at every point, and the queue as usable as before."""

from __future__ import annotations

import gc
import logging
import random
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

import mqlite
from support import insight
from support.patience import eventually, start

from .points import Interrupt, Interrupts
from .scene import OPERATIONS, RARE, WITHIN, Operation, Scene, SharedScene, enqueued

# Files are closed because nobody knows of them any more, and what ends a block that was interrupted
# twice has nobody to raise its own exception to.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")


@pytest.fixture(autouse=True)
def _(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of those, pytest's hook makes a report, and takes it for its own failure when that is interrupted."""
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "mq.db"


@pytest.fixture
def scene(path: Path) -> Iterator[Scene]:
    with closing(Scene(path)) as scene:
        yield scene


def interrupt_everywhere(
    scene: Scene, operation: Operation, *, twice: bool = False, every: int = 1
) -> None:
    chance = random.Random(1)
    point = 1 - every
    interrupted = True
    while interrupted:
        point += every
        scene.prepare()
        interrupts = Interrupts(point, chance.randint(1, 12) if twice else 0)
        # A status tells what it could not find out, instead of raising it.
        with suppress(Interrupt):
            scene.answer = interrupts.run(lambda: operation(scene))
        scene.check()
        interrupted = interrupts.raised
    assert point > 10


@pytest.mark.parametrize("name", [*OPERATIONS, *WITHIN])
def test_an_interrupted_operation_leaves_the_queue_usable(scene: Scene, name: str) -> None:
    interrupt_everywhere(scene, (OPERATIONS | WITHIN)[name])


@pytest.mark.parametrize("name", ["send", "receive", "complete a batch", "peek"])
def test_an_interrupted_operation_leaves_a_shared_file_usable(path: Path, name: str) -> None:
    with closing(SharedScene(path)) as scene:
        interrupt_everywhere(scene, (OPERATIONS | WITHIN)[name])


@pytest.mark.parametrize("name", RARE)
def test_an_interrupted_slow_operation_leaves_the_queue_usable(scene: Scene, name: str) -> None:
    interrupt_everywhere(scene, RARE[name], every=7)


@pytest.mark.parametrize("name", [*OPERATIONS, *WITHIN])
def test_an_operation_interrupted_twice_leaves_the_queue_usable(scene: Scene, name: str) -> None:
    interrupt_everywhere(scene, (OPERATIONS | WITHIN)[name], twice=True, every=2)


@pytest.mark.parametrize("name", ["send", "receive", "receive in vain"])
def test_a_client_leaves_its_broker_usable(scene: Scene, name: str) -> None:
    with scene.own.serving(tokens="off") as url, mqlite.connect(url) as scene.mq:
        interrupt_everywhere(scene, OPERATIONS[name], every=3)


@pytest.mark.realtime
def test_a_committed_send_wakes_a_receiver_even_if_it_is_interrupted(path: Path) -> None:
    """Also where its sender was interrupted after the commit."""
    point = 0
    interrupted = True
    with mqlite.open(path) as mq:
        mq.create_queue("q")
        while interrupted:
            point += 1
            poll = start(mq.receive, "q", wait=20, mode="receive_and_delete")
            eventually(lambda: insight.asleep(mq.core.store))
            sent = enqueued(mq, "q")
            try:
                Interrupts(point).run(lambda: mq.send("q", b"x"))
                interrupted = False
            except Interrupt:
                if enqueued(mq, "q") == sent:
                    mq.send("q", b"instead")
            assert len(poll.result(10)) == 1


@pytest.mark.parametrize("again", range(2, 12, 2))
def test_a_claim_that_waited_for_the_writer_is_undone_when_interrupted_twice(
    scene: Scene, again: int
) -> None:
    def hold_the_turn(held: threading.Event, interrupts: Interrupts) -> None:
        with scene.own.transaction():
            held.set()
            eventually(
                lambda: interrupts.raised or insight.has_waiting_writer(scene.own.core.store)
            )

    point = 0
    interrupted = True
    while interrupted:
        point += 1
        scene.prepare()
        held, interrupts = threading.Event(), Interrupts(point, again)
        holder = start(hold_the_turn, held, interrupts)
        held.wait()
        with suppress(Interrupt):
            scene.answer = interrupts.run(lambda: scene.own.receive("q"))
        holder.result()
        scene.check()
        interrupted = interrupts.raised


def test_open_leaves_the_file_to_the_next(path: Path) -> None:
    point = 0
    opened = None
    while opened is None:
        point += 1
        try:
            opened = Interrupts(point).run(lambda: mqlite.open(path))
        except Interrupt:
            mqlite.open(path).close()
    opened.close()
    assert point > 10


def test_the_end_of_its_block_closes_it(path: Path) -> None:
    point = 0
    interrupted = True
    while interrupted:
        point += 1
        interrupts = Interrupts(point)
        try:
            with mqlite.open(path) as mq:
                interrupts.begin()
                mq.list_queues()
            interrupted = False
        except Interrupt:
            pass
        finally:
            sys.setprofile(None)
            gc.enable()
    assert point > 50


def test_queues_and_transactions_work_with_exit_stack(path: Path) -> None:
    for _ in range(2):
        with ExitStack() as stack:
            mq = stack.enter_context(mqlite.open(path))
            with suppress(ZeroDivisionError), ExitStack() as inner:
                tx = inner.enter_context(mq.transaction())
                tx.execute("CREATE TABLE orders (x)")
                raise ZeroDivisionError
            with ExitStack() as inner:
                inner.enter_context(mq.transaction()).execute("CREATE TABLE orders (x)")
            with mq.transaction() as tx:
                tx.execute("DROP TABLE orders")


def test_an_interrupted_transaction_of_a_second_handle_frees_the_write_lock(path: Path) -> None:
    """Also while the traceback is kept, as a notebook keeps it."""

    def transact() -> None:
        with mq.transaction() as tx:
            tx.send("q", "x")

    with mqlite.open(path) as owner, mqlite.open(path) as mq:
        owner.create_queue("q")
        point, interrupted = 0, True
        while interrupted:
            for _ in range(2):  # so that it finds a connection, and always takes the same way
                transact()
            point += 1
            interrupts = Interrupts(point)
            try:
                interrupts.run(transact)
            except Interrupt:
                mq.send("q", "the owner can write")
            interrupted = interrupts.raised
        assert point > 10
    start(logging.getLogger, "mqlite").result()  # its lock is free, too
    gc.collect()  # sockets that were dropped are warned of here, not in another test
