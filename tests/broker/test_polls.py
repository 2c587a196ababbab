"""Long polls over a socket: woken, abandoned, and cut short."""

from __future__ import annotations

import socket
import sqlite3
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any

import pytest

import mqlite
from broker.support import TOKEN, Api, address, connect, post_bytes, read_all
from mqlite.broker.app import Broker
from mqlite.broker.limits import Limits, Timeouts
from mqlite.broker.serve import serving
from mqlite.broker.server.connection import HttpConnection
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from mqlite.engine.effects import CountMessageEvent
from support import insight
from support.patience import PATIENCE_S, eventually

pytestmark = pytest.mark.usefixtures("either_loop")

BOTH_MODES = pytest.mark.parametrize("mode", [0, 1])
POLL = b'{"queue":"q","wait_time_ms":20000}'


class InThread:
    """A call whose result is waited for later."""

    def __init__(self, call: Callable[[], Any]) -> None:
        self._results: list[Any] = []
        self._thread = threading.Thread(target=lambda: self._results.append(call()))
        self._thread.start()

    def result(self) -> Any:
        self._thread.join(PATIENCE_S)
        assert self._results, "no result came"
        return self._results[0]


def test_a_send_ends_the_wait(api: Api, clock: ManualClock) -> None:
    poll = InThread(lambda: api.receive("q", wait_time_ms=20_000))
    eventually(lambda: clock.waiting == 1)
    api.send("q", b"hi")
    assert poll.result()[0]["body"] == "aGk="


def test_the_wait_ends_empty_and_is_clamped_to_twenty_seconds(api: Api, clock: ManualClock) -> None:
    poll = InThread(lambda: api.receive("q", wait_time_ms=10**15))
    eventually(lambda: clock.waiting == 1)
    clock.advance(20_000)
    assert poll.result() == []


def test_a_poll_whose_client_disconnects_claims_nothing(api: Api, clock: ManualClock) -> None:
    with connect(api.url) as connection:
        connection.sendall(post_bytes("Receive", POLL))
        eventually(lambda: clock.waiting == 1)
    eventually(lambda: clock.waiting == 0)
    api.send("q", b"hi")
    (message,) = api.receive("q")
    assert message["delivery_count"] == 1


def test_a_client_that_pipelined_behind_its_poll_and_goes_away(
    api: Api, clock: ManualClock
) -> None:
    with connect(api.url) as connection:
        connection.sendall(post_bytes("Receive", POLL) + post_bytes("Stats", b'{"queue":"q"}') * 2)
        eventually(lambda: clock.waiting == 1)
    eventually(lambda: clock.waiting == 0)


def test_a_pipelined_request_waits_for_the_poll_before_it(api: Api, clock: ManualClock) -> None:
    with connect(api.url) as connection:
        connection.sendall(
            post_bytes("Receive", POLL) + post_bytes("Stats", b'{"queue":"q"}', "Connection: close")
        )
        eventually(lambda: clock.waiting == 1)
        api.send("q", b"hi")
        answer = read_all(connection)
    assert answer.index(b'"messages"') < answer.index(b'"locked":1')


def test_stopping_the_broker_ends_polls_with_nothing(mq: Embedded, clock: ManualClock) -> None:
    with serving(mq, tokens=[TOKEN]) as url:
        api = Api(url)
        api.ok("CreateQueue", name="q")
        poll = InThread(lambda: api.post("Receive", POLL))
        eventually(lambda: clock.waiting == 1)
    reply = poll.result()
    assert (reply.status, reply.json) == (200, {"messages": []})
    assert clock.waiting == 0


def test_polls_get_their_response_even_without_a_grace_period(mq, clock, caplog):
    mq.create_queue("q")
    with ExitStack() as clients:
        with serving(mq, tokens=[TOKEN], timeouts=Timeouts(grace=0)) as url:
            polls = [clients.enter_context(connect(url)) for _ in range(5)]
            for poll in polls:
                poll.sendall(post_bytes("Receive", POLL))
            eventually(lambda: clock.waiting == len(polls))
        assert all(read_all(poll).endswith(b'{"messages":[]}\n') for poll in polls)
    assert "cutting off" not in caplog.text


def test_closing_the_queue_ends_polls_with_nothing_and_the_broker(clock: ManualClock) -> None:
    with mqlite.open(":memory:", clock=clock) as mq, serving(mq, tokens=[TOKEN]) as url:
        api = Api(url)
        api.ok("CreateQueue", name="q")
        poll = InThread(lambda: api.post("Receive", POLL))
        eventually(lambda: clock.waiting == 1)
        mq.close()
        reply = poll.result()
        assert (reply.status, reply.json) == (200, {"messages": []})


def when_claimed(mq: Embedded, act: Callable[[], object]) -> None:
    """Do something when the next claim is committed, and nobody has been told yet."""

    def tell(events: Sequence[CountMessageEvent]) -> None:
        if any(event.event == "delivered" for event in events):
            stop()
            act()

    stop = insight.watch_events(mq.core.store, tell)


@BOTH_MODES
def test_a_poll_returns_what_it_has_claimed_during_a_shutdown(
    mq: Embedded, clock: ManualClock, mode: int, broker: Broker, made: list[HttpConnection]
) -> None:
    with serving(mq, tokens=[TOKEN]) as url:
        mq.create_queue("q")
        api = Api(url)
        poll = InThread(lambda: api.receive("q", wait_time_ms=20_000, receive_mode=mode))
        eventually(lambda: clock.waiting == 1)
        when_claimed(mq, lambda: made[0].loop.call_soon_threadsafe(broker.drain))
        mq.send("q", b"a")
        assert [message["body"] for message in poll.result()] == ["YQ=="]


@BOTH_MODES
@pytest.mark.parametrize("wait", [0, 20_000])
def test_a_message_is_released_when_its_client_disconnects_after_the_claim(mq, mode, wait):
    body = b'{"queue":"q","wait_time_ms":%d,"receive_mode":%d}' % (wait, mode)
    mq.create_queue("q")
    mq.send("q", b"a")
    with serving(mq, tokens=[TOKEN]) as url:
        connection = connect(url)
        when_claimed(mq, connection.close)
        connection.sendall(post_bytes("Receive", body))
        eventually(lambda: connection.fileno() == -1)
        eventually(lambda: mq.stats("q").active == 1)
    assert mq.receive("q")[0].delivery_count == 1


@contextmanager
def unread(url: str, mode: int) -> Iterator[socket.socket]:
    """A client that has begun to take an answer of 12 MB."""
    with socket.socket() as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.connect(address(url))
        body = b'{"queue":"q","max_messages":12,"receive_mode":%d}' % mode
        connection.sendall(post_bytes("Receive", body))
        assert connection.recv(1000).startswith(b"HTTP/1.1 200 ")
        yield connection


def are_there_again(mq: Embedded, sent: list[int]) -> None:
    eventually(lambda: mq.stats("q").active == len(sent))
    again = mq.receive("q", max_messages=len(sent))
    assert [(each.seq_number, each.delivery_count) for each in again] == [(n, 1) for n in sent]


@BOTH_MODES
def test_messages_return_to_the_queue_when_the_client_drops_the_response(
    api: Api, mq: Embedded, mode: int
) -> None:
    sent = mq.send_batch("q", [b"a" * 1_000_000] * 12)
    with unread(api.url, mode):
        assert mq.stats("q").active == 0
    are_there_again(mq, sent)


@BOTH_MODES
@pytest.mark.costly
def test_messages_return_to_the_queue_when_a_shutdown_cuts_off_the_response(
    mq: Embedded, mode: int
) -> None:
    mq.create_queue("q")
    sent = mq.send_batch("q", [b"a" * 1_000_000] * 12)
    with ExitStack() as client:
        with serving(mq, tokens=[TOKEN], timeouts=Timeouts(grace=0.1)) as url:
            connection = client.enter_context(unread(url, mode))
        with suppress(ConnectionError):
            assert len(read_all(connection)) < 12_000_000
    are_there_again(mq, sent)


@BOTH_MODES
@pytest.mark.parametrize("wait", [0, 20_000])
@pytest.mark.costly
def test_a_claim_that_commits_after_the_broker_has_stopped_is_undone(tmp_path, mode, wait):
    body = b'{"queue":"q","wait_time_ms":%d,"receive_mode":%d}' % (wait, mode)
    path = tmp_path / "mq.db"
    with mqlite.open(path) as mq, closing(sqlite3.connect(path)) as other, ExitStack() as clients:
        mq.create_queue("q", lock_duration="1h")
        sent = mq.send_batch("q", [b"a"] * 3)
        with serving(mq, tokens=[TOKEN], timeouts=Timeouts(grace=0)) as url:
            other.execute("BEGIN IMMEDIATE")
            for _ in sent:
                clients.enter_context(connect(url)).sendall(post_bytes("Receive", body))
            assert Api(url).request("GET", "/healthz").status == 200  # It has read the receives.
        other.rollback()
        mq.create_queue("later")  # This write follows the claims.
        are_there_again(mq, sent)


def test_too_many_polls_are_refused(mq: Embedded, clock: ManualClock) -> None:
    with serving(mq, tokens=[TOKEN], limits=Limits(polls=1)) as url:
        api = Api(url)
        api.ok("CreateQueue", name="q")
        poll = InThread(lambda: api.receive("q", wait_time_ms=20_000))
        eventually(lambda: clock.waiting == 1)
        reply = api.post("Receive", POLL)
        assert (reply.status, reply.code) == (503, "unavailable")
        assert api.receive("q") == []
        api.send("q", b"hi")
        assert poll.result()[0]["seq_number"] == 1


def test_waiting_polls_are_not_pending_work(mq: Embedded, clock: ManualClock) -> None:
    with serving(mq, tokens=[TOKEN], limits=Limits(requests=8)) as url:
        api = Api(url)
        api.ok("CreateQueue", name="q")
        polls = []
        for count in range(20):
            eventually(lambda: api.post("Stats", {"queue": "q"}).status == 200)
            polls.append(InThread(lambda: api.receive("q", wait_time_ms=20_000)))
            eventually(lambda count=count: clock.waiting > count)
        api.send("q", *[b"x"] * 20)
        assert sum(len(poll.result()) for poll in polls) == 20


def test_polls_that_end_together_are_not_pending_work(
    mq: Embedded, clock: ManualClock, made: list[HttpConnection]
) -> None:
    mq.create_queue("q")
    with serving(mq, tokens=[TOKEN], limits=Limits(requests=8)) as url, connect(url) as other:
        polls = []
        for count in range(40):
            polls.append(connect(url))
            polls[-1].sendall(post_bytes("Receive", POLL))
            eventually(lambda count=count: clock.waiting > count)
            # A new poll is pending for its first milliseconds.
            eventually(lambda: Api(url).post("Stats", b'{"queue":"q"}').status == 200)
        go_on = threading.Event()
        made[0].loop.call_soon_threadsafe(go_on.wait)
        for poll in polls:
            poll.close()
        stats = [post_bytes("Stats", b'{"queue":"q"}')] * 7
        other.sendall(b"".join(stats) + post_bytes("Stats", b'{"queue":"q"}', "Connection: close"))
        go_on.set()
        assert read_all(other).count(b"HTTP/1.1 200 ") == 8
