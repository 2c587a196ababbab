"""`status` says what takes the database's space."""

from __future__ import annotations

import msgspec
import pytest

from mqlite.engine.admin import space
from mqlite.queue import MQ

BODY = b"x" * 20_000


def test_status_estimates_each_kind_of_space_on_request(
    mq: MQ, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(space, "_SAMPLE_ROWS", 1)
    for name in ("a", "empty"):
        mq.create_queue(name)
    mq.enqueue("a", b"")
    mq.receive("a")[0].complete(result=BODY)
    mq.subscribe("t", "b")
    for key in range(11):
        mq.publish("t", BODY, idempotency_key=str(key))
    *completed, rejected, deferred, _locked = mq.receive("b", max_messages=6)
    mq.complete_batch("b", completed)
    rejected.reject()
    deferred.defer()
    mq.publish("t", BODY, delay="1h")
    mq.send("b", priority=1, properties={"large": BODY.decode()})
    assert mq.status().space == []
    found = [
        (name, *(round(size / len(BODY)) for size in sizes))
        for name, *sizes, _count in map(msgspec.structs.astuple, mq.status(space=True).space)
    ]
    assert found == [("b", 9, 1, 3, 0), ("a", 0, 0, 0, 1)]


def test_the_dead_letters_are_counted_and_measured(mq: MQ) -> None:
    for name in ("failing", "healthy"):
        mq.create_queue(name)
        mq.send_batch(name, [BODY] * 5)
    for message in mq.receive("failing", max_messages=3):
        message.reject()
    from_status = {
        each.queue: (each.dead_letters, round(each.dead_letter_bytes / len(BODY)))
        for each in mq.status(space=True).space
    }
    from_list = {
        each.queue: (each.dead_lettered, round(each.dead_letter_bytes / len(BODY)))
        for each in mq.list_stats()
    }
    assert from_status == from_list == {"failing": (3, 3), "healthy": (0, 0)}
