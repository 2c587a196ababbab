"""Backpressure: a bounded number and weight of pending requests, then 503."""

from __future__ import annotations

import json
import socket
import tracemalloc
from contextlib import ExitStack

import pytest

from broker.support import TOKEN, Api, address, connect, post_bytes
from mqlite.broker import budget as budgets
from mqlite.broker.app import Broker
from mqlite.broker.budget import BudgetFull, RequestBudget, ResponseReservation
from mqlite.broker.limits import Limits
from mqlite.broker.serve import serving
from mqlite.embedded import Embedded
from mqlite.errors import Canceled, Unavailable
from support import insight
from support.patience import eventually, start

UNFINISHED = post_bytes("Send", b" " * 500)[:-1]


def test_the_number_of_requests_is_bounded_with_a_reserve_for_settling(mq: Embedded) -> None:
    with serving(mq, tokens=[TOKEN], limits=Limits(requests=8)) as url, ExitStack() as open_ones:
        api = Api(url)
        for _ in range(7):
            connection = open_ones.enter_context(connect(url))
            connection.sendall(UNFINISHED)
        eventually(lambda: api.post("Send", {"queue": "q"}).status == 503)
        reply = api.post("Receive", {"queue": "q"})
        assert (reply.status, reply.code) == (503, "unavailable")
        assert reply.headers["retry-after"] == "1"
        settling = api.post("Complete", {"queue": "q", "seq_number": 1, "lock_token": "t"})
        assert settling.status == 409
        assert api.request("GET", "/healthz").status == 200
        open_ones.close()
        eventually(lambda: api.post("Send", {"queue": "q"}).status == 404)


def test_bytes_that_are_being_read_count(mq: Embedded) -> None:
    with serving(mq, tokens=[TOKEN], limits=Limits(pending_bytes=600)) as url:
        api = Api(url)
        api.ok("CreateQueue", name="q")
        with connect(url) as connection:
            connection.sendall(UNFINISHED)
            eventually(lambda: api.post("Send", b" " * 100).status == 503)
            assert api.post("Stats", {"queue": "q"}).status == 200
        eventually(lambda: api.post("Send", b" " * 100).status == 400)
        assert api.post("Send", b" " * 601).status == 503


@pytest.mark.costly
def test_unread_responses_count_against_the_budget_but_block_no_small_ones(
    mq: Embedded, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And hold up nothing small."""
    monkeypatch.setattr(budgets, "_MAX_WAIT_SECONDS", 0.01)
    mq.create_queue("large")
    mq.create_queue("small")
    mq.send_batch("large", [b"a" * 1_000_000] * 6)
    mq.send_batch("small", [b"a"] * 2)
    peek = {"queue": "large", "max": 10}
    limits = Limits(pending_bytes=20_000_000)
    with serving(mq, tokens=[TOKEN], limits=limits) as url, ExitStack() as unread:
        api = Api(url)
        assert api.post("Peek", peek).status == 200
        for _ in range(5):
            client = unread.enter_context(socket.socket())
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            client.connect(address(url))
            client.sendall(post_bytes("Peek", json.dumps(peek).encode()))
        eventually(lambda: api.post("Peek", peek).status == 503)
        # A redrive lists its messages like this, and must also work on a busy broker.
        truncated = api.ok("Peek", **peek, body_bytes=1)["messages"]
        assert [each["body_size"] for each in truncated] == [1_000_000] * 6
        for mode in (0, 1):
            refused = api.post(
                "Receive", {"queue": "large", "max_messages": 10, "receive_mode": mode}
            )
            assert (refused.status, refused.code) == (503, "unavailable")
            assert refused.headers["retry-after"] == "1"
        assert mq.stats("large").active == 6
        operations = mq.observe().storage.operations
        assert sum(each.count for each in operations if each.outcome == "error") == 0
        [message] = api.receive("small")
        lease = {name: message[name] for name in ("seq_number", "lock_token")}
        assert api.post("Complete", {"queue": "small", **lease}).status == 200
        assert api.send("large", b"a" * 1000)
        unread.close()
        eventually(lambda: api.post("Peek", peek).status == 200)


@pytest.mark.costly
@pytest.mark.parametrize("name", ["all", "events"])
def test_a_truncated_peek_is_refused_before_it_reads(
    mq: Embedded, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(budgets, "_MAX_WAIT_SECONDS", 0.01)
    mq.create_topic("events", retain="1h")
    mq.subscribe("events", "all")
    mq.send_batch("events", [b"a" * 1_000_000] * 6)
    limits = Limits(pending_bytes=20_000_000)
    with serving(mq, tokens=[TOKEN], limits=limits) as url, socket.socket() as unread:
        api = Api(url)
        unread.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        unread.connect(address(url))
        unread.sendall(post_bytes("Peek", json.dumps({"queue": name}).encode()))
        assert unread.recv(12) == b"HTTP/1.1 200"
        assert len(api.ok("Peek", queue=name, body_bytes=300)["messages"]) == 6
        tracemalloc.start()
        try:
            reply = api.post("Peek", {"queue": name, "body_bytes": 999_999})
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert (reply.status, peak_bytes < 999_999) == (503, True)


def test_a_large_response_waits_until_the_budget_is_free(mq: Embedded, broker: Broker) -> None:
    mq.create_queue("q")
    mq.send("q", b"a" * 100_000)
    other = ResponseReservation(broker.budget)
    other.reserve_for_bodies(10**9)
    with serving(mq, tokens=[TOKEN]) as url:
        receiving = start(Api(url).receive, "q")
        eventually(lambda: insight.short_of_memory(broker.budget))
        assert broker.budget.pending_requests == 0  # it is not pending work
        other.release()
        assert len(receiving.result()) == 1


def test_a_response_larger_than_the_whole_budget_is_still_sent(mq: Embedded) -> None:
    mq.create_queue("q")
    mq.send("q", b"a" * 100_000)
    with serving(mq, tokens=[TOKEN], limits=Limits(pending_bytes=1000)) as url:
        assert len(Api(url).receive("q")) == 1


def test_response_reservations_are_bounded_and_released() -> None:
    budget = RequestBudget(Limits(pending_bytes=800_000))
    first, second = ResponseReservation(budget), ResponseReservation(budget)
    first.reserve_for_bodies(300_000)
    with pytest.raises(BudgetFull):
        second.reserve_for_bodies(100_000)
    second.reserve_for_bodies(10)
    with pytest.raises(Unavailable, match="responses"):
        first.resize(900_000)
    first.resize(400_000)
    second.reserve_for_bodies(100_000)
    for room in (first, second):
        room.release()
        with pytest.raises(Canceled):
            room.reserve_for_bodies(1)
    assert budget.response_bytes == 0


def test_the_budget_is_released_when_requests_end() -> None:
    budget = RequestBudget(Limits(requests=8, pending_bytes=80))
    share = budget.add_request(is_settlement=False)
    budget.add_request_bytes(70, share)
    with pytest.raises(Unavailable, match="bytes"):
        budget.add_request_bytes(1, share)
    settling = budget.add_request(is_settlement=True)
    budget.add_request_bytes(10, settling)
    budget.remove_request(10)
    budget.remove_request(70)
    assert (budget.pending_requests, budget.pending_bytes) == (0, 0)
