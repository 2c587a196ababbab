"""A queue in use, and what must hold whenever somebody was interrupted while using it."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import mqlite
from support import insight
from support.patience import PATIENCE_S, eventually, start


class Scene:
    """A queue, and other connections to its file. `mq` is what the operations are done with."""

    def __init__(self, path: Path) -> None:
        self.own = self.mq = mqlite.open(path)
        self.own.create_queue("q", lock_duration="1h")  # An expiry would hide a leaked lease.
        self.own.create_queue("empty")
        self.own.create_queue("counted")
        self.own.create_queue("jobs")
        self.unfinished = self.own.enqueue("jobs", delay="1d")
        self.own.subscribe("topic", "subscription")
        self.joined = sqlite3.connect(path)
        self.other = sqlite3.connect(path, timeout=PATIENCE_S, isolation_level=None)

    def close(self) -> None:
        self.joined.close()
        self.other.close()
        assert self.own.examine() == []
        assert enqueued(self.own, "counted") == self.own.stats("counted").total
        self.own.close()

    def prepare(self) -> None:
        """Messages to receive, one of them received."""
        self.own.send_batch("q", [b"x"] * 3)
        [self.message] = self.mq.receive("q")
        self.answer: Any = None

    def again(self, operation: Operation) -> None:
        """Once more, though the first time may have settled the message."""
        self.complete()
        with suppress(mqlite.LockLost):
            # What is answered arrives: nothing is called before it is here.
            self.answer = operation(self)

    def complete(self) -> None:
        """Settle what was received."""
        received = self.answer if isinstance(self.answer, list) else []
        for message in (self.message, *received):
            if isinstance(message, mqlite.Message):
                with suppress(mqlite.LockLost):
                    message.complete()

    def check(self) -> None:
        """Everybody else goes on at once, and nothing is left of what was interrupted."""
        self.joined.rollback()
        assert self.joined.text_factory is str
        self.other.execute("BEGIN IMMEDIATE")
        self.other.execute("ROLLBACK")
        sent = self.own.send("q", b"committed")
        assert self.other.execute("SELECT 1 FROM mqlite_messages WHERE seq = ?", (sent,)).fetchall()
        start(self.own.send, "q", b"other").result(PATIENCE_S)
        self.complete()
        eventually(lambda: self.own.stats("q").locked == 0)
        eventually(lambda: not insight.asleep(self.own.core.store))
        self.own.purge("q")
        while self.own.receive("q", max_messages=100, mode="receive_and_delete"):
            pass

    def all(self, queue: str) -> Iterator[mqlite.MessageData]:
        """Every message of the queue."""
        after = 0
        while page := self.own.peek(queue, from_seq=after, max_messages=256):
            yield from page
            after = page[-1].seq_number + 1


class SharedScene(Scene):
    """A second handle writes to the file too, as another process would."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.second = mqlite.open(path)

    def close(self) -> None:
        self.second.close()
        super().close()

    def prepare(self) -> None:
        super().prepare()
        self.second.send("q", b"before")

    def check(self) -> None:
        """An unfinished query would block checkpoints, and its connection could no longer write."""
        self.joined.rollback()
        sent = self.second.send("q", b"after")
        checkpoint = "PRAGMA wal_checkpoint(TRUNCATE)"
        eventually(lambda: self.other.execute(checkpoint).fetchall() == [(0, 0, 0)])
        with self.own.transaction() as tx:
            tx.send("q", b"in a transaction")
        assert [each.body for each in self.own.peek("q", from_seq=sent, max_messages=1)] == [
            b"after"
        ]
        super().check()


def enqueued(mq: mqlite.Embedded, queue: str) -> int:
    """How many messages were counted as sent to the queue."""
    messages = mq.observe().messages
    return sum(each.count for each in messages if (each.queue, each.event) == (queue, "enqueued"))


def transaction(scene: Scene) -> None:
    with scene.own.transaction() as tx:
        tx.send("q", b"in it")
        tx.complete("q", scene.message.seq_number, scene.message.lock_token)
        tx.execute("SELECT 1")


def join(scene: Scene) -> None:
    scene.joined.execute("BEGIN IMMEDIATE")
    joined = scene.own.join(scene.joined)
    joined.send("q", b"joined")
    joined.complete("q", scene.message.seq_number, scene.message.lock_token)
    scene.joined.commit()


def outbox(scene: Scene) -> None:
    mqlite.outbox(scene.joined).send("q", b"outbox")
    scene.joined.commit()


def enqueue_and_cancel(scene: Scene) -> None:
    scene.mq.cancel_job(scene.mq.enqueue("jobs", limit=mqlite.limit("key", concurrency=1)))


Operation = Callable[[Scene], Any]

OPERATIONS: Final[dict[str, Operation]] = {
    "send": lambda scene: scene.mq.send("counted", b"x"),
    "enqueue": lambda scene: scene.mq.enqueue("counted", b"x", properties={"tenant": "a"}),
    "send a batch": lambda scene: scene.mq.send_batch("q", [b"x"] * 3),
    "publish": lambda scene: scene.mq.publish("topic", b"x"),
    "broadcast": lambda scene: scene.mq.broadcast("channel", 1),
    "publish unwaited": lambda scene: scene.mq.publish("topic", b"x", wait=False),
    "receive": lambda scene: scene.mq.receive("q"),
    "receive a batch": lambda scene: scene.mq.receive("q", max_messages=5),
    "receive in vain": lambda scene: scene.mq.receive("empty", wait=0.001),
    "receive and delete": lambda scene: scene.mq.receive("q", mode="receive_and_delete"),
    "release": lambda scene: scene.message.release(),
    "complete": lambda scene: scene.message.complete(),
    "complete a batch": lambda scene: scene.mq.complete_batch("q", [scene.message]),
    "reject": lambda scene: scene.message.reject(),
    "enqueue and cancel": enqueue_and_cancel,
    "wait for a job in vain": lambda scene: scene.mq.get_job(scene.unfinished, wait=0.001),
    "peek": lambda scene: scene.mq.peek("q"),
    "stats": lambda scene: scene.mq.stats("q"),
    "status": lambda scene: scene.mq.status(),
    "redrive": lambda scene: scene.mq.redrive("q"),
}
WITHIN: Final[dict[str, Operation]] = {"transaction": transaction, "join": join, "outbox": outbox}
"""Only where the file is."""
RARE: Final[dict[str, Operation]] = {
    "maintain": lambda scene: scene.own.maintain(),
    "vacuum": lambda scene: scene.own.vacuum(),
}
