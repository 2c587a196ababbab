"""Small things the tests share."""

from __future__ import annotations

from collections import Counter

import mqlite
from mqlite.api.messages import Message
from mqlite.stores.sqlite import SqliteStore
from support.patience import Running, eventually, start


class Undo(Exception):
    """Rolls back whatever it passes."""


def bodies(mq: mqlite.Embedded, queue: str = "q") -> list[bytes]:
    """What is in the queue, in order."""
    return [message.body for message in mq.peek(queue, max_messages=250)]


def waiting_receiver(mq: mqlite.Embedded, queue: str = "q") -> Running[list[Message]]:
    """A long poll that has found nothing and waits."""
    [id_] = [int(info.generation) for info in mq.list_queues() if info.name == queue]
    places = mq.core.store.waiters
    before = places.count_waiters(id_)
    receiver = start(mq.receive, queue, wait="20s")
    eventually(lambda: places.count_waiters(id_) > before)
    return receiver


def patient_receiver(mq: mqlite.Embedded, queue: str) -> Running[list[Message]]:
    """One that waits for a message of another process, which may take its time to start."""

    def receive() -> list[Message]:
        while not (received := mq.receive(queue, wait="20s")):
            pass
        return received

    return start(receive)


def noticed(mq: mqlite.Embedded) -> None:
    """What others have committed so far is told."""
    if isinstance(mq.core.store, SqliteStore):
        mq.core.store.refresh()


def enqueued(mq: mqlite.Embedded, counted: Counter[str]) -> int:
    """How many messages were told to be sent. On a server nobody counts those of joins: there, how many
    are in the queue `q`."""
    noticed(mq)
    if isinstance(mq.core.store, SqliteStore):
        return counted["enqueued"]
    return mq.stats("q").total
