"""Responses with a successful status that a gateway has written or damaged."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

import mqlite
from client import stub
from client.conftest import Connect
from client.stub import Answer, StubBroker
from mqlite.client import retries
from mqlite.queue import MQ

PAGES = [
    (200, {"status": "maintenance"}),
    (200, b"<html></html>"),
    (200, b'{"messages":[{"seq'),
    (200, b'{"\xff": 1}'),
    (200, b""),
    (202, b"accepted"),
    (499, b""),
]
OK = 200, {"ok": True}


@pytest.fixture
def broker(monkeypatch: pytest.MonkeyPatch) -> Iterator[StubBroker]:
    monkeypatch.setattr(retries, "FIRST_PAUSE_S", 0.001)
    with stub.serving(stub.empty) as broker:
        yield broker


@pytest.fixture
def mq(connect: Connect, broker: StubBroker) -> MQ:
    """A client that has reached its broker."""
    mq = connect(broker.url)
    mq.list_queues()
    return mq


def respond(broker: StubBroker, *responses: Answer) -> None:
    remaining = iter(responses)
    broker.requests.clear()
    broker.behaviour = lambda *_: next(remaining)


@pytest.mark.parametrize("page", [*PAGES, (200, {"seq_numbers": []})])
def test_a_send_has_an_unknown_outcome(mq: MQ, broker: StubBroker, page: Answer) -> None:
    respond(broker, page)
    with pytest.raises(mqlite.OutcomeUnknown):
        mq.send("q", "x")
    assert broker.methods == ["Send"]


def test_a_settlement_is_retried(mq: MQ, broker: StubBroker) -> None:
    respond(broker, *PAGES, (200, {}), OK)
    mq.complete("q", 1, "t")
    assert len(broker.requests) == len(PAGES) + 2


@pytest.mark.parametrize("messages", [[{}], [{"seq_number": 1}, {"seq_number": 1}]])
def test_a_batch_needs_distinct_numbers(mq: MQ, broker: StubBroker, messages: Any) -> None:
    damaged = 200, {"messages": messages}
    respond(broker, damaged, (200, {"messages": [{"seq_number": 7}]}), damaged)
    assert [each.seq_number for each in mq.receive("q", max_messages=2)] == [7]
    first, retry = (each.body["receive_attempt_id"] for each in broker.requests)
    assert first == retry
    with pytest.raises(mqlite.OutcomeUnknown, match="sequence number"):
        mq.receive_deferred("q", [1, 2])


def test_a_wrong_address_fails_at_once(connect: Connect, broker: StubBroker) -> None:
    respond(broker, PAGES[0])
    with pytest.raises(mqlite.MqliteError, match="right address"):
        connect(broker.url).complete("q", 1, "t")


def test_a_newer_broker_may_add_fields(mq: MQ, broker: StubBroker) -> None:
    respond(broker, (200, {"ok": True, "status": "settled"}), (200, {"paused_at_ms": 1}))
    mq.complete("q", 1, "t")
    mq.pause_queue("q")
    assert broker.methods == ["Complete", "PauseQueue"]
