"""Closing a client, and sharing one between threads, loops and processes."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import threading
from collections.abc import Callable
from typing import Any

import pytest

import mqlite
from client import stub
from client.conftest import Connect
from client.peer import STATS, Peer, scripted
from mqlite.errors import Closed, MqliteError, OutcomeUnknown
from mqlite.transport.http import HttpClientConnection
from support import insight
from support.forking import forks
from support.patience import PATIENCE_S, eventually, start


@pytest.fixture(autouse=True)
def long_response_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the timeout could end a call that closing has failed to end."""
    monkeypatch.setitem(mqlite.client.target._DEFAULTS, "timeout", 5 * PATIENCE_S)


class Stalled:
    """A broker that answers only when it is released."""

    def __init__(self, answer: Any) -> None:
        self.answer = answer
        self.reached = threading.Event()
        self.release = threading.Event()

    def __call__(self, method: str, body: dict[str, Any]) -> stub.Answer:
        if method == "CancelReceive":
            return 200, {"ok": True}
        self.reached.set()
        assert self.release.wait(PATIENCE_S)
        return 200, self.answer


def test_a_closed_client_refuses_calls_and_can_be_closed_again(connect: Connect) -> None:
    mq = connect("http://127.0.0.1:1")
    mq.close()
    with pytest.raises(Closed):
        mq.stats("q")
    mq.close()


def test_closing_aborts_a_long_poll(connect: Connect) -> None:
    stalled = Stalled({"messages": []})
    with stub.serving(stalled) as broker:
        mq = connect(broker.url)
        poll = start(mq.receive, "q", wait="20s")
        assert stalled.reached.wait(PATIENCE_S)
        mq.close()
        with pytest.raises(Closed):
            poll.result(PATIENCE_S)
        stalled.release.set()
    assert broker.methods == ["Receive", "CancelReceive"]


@pytest.mark.parametrize("asked", ["RenewBatch", "Renew"])
def test_closing_aborts_a_renewal(connect: Connect, asked: str) -> None:
    stalled = Stalled({"ok": True})

    def behaviour(method: str, body: dict[str, Any]) -> stub.Answer:
        return stalled(method, body) if method == asked else (404, stub.NO_PATH)

    with stub.serving(behaviour) as broker:
        mq = connect(broker.url)
        renewal = start(mq.renew, "q", 1, "t")
        assert stalled.reached.wait(PATIENCE_S)
        mq.close()
        with pytest.raises(Closed):
            renewal.result(PATIENCE_S)
        stalled.release.set()
    assert broker.methods[-1:] == [asked]


def test_closing_waits_for_other_requests_in_flight(connect: Connect) -> None:
    stalled = Stalled({"moved": 3})
    with stub.serving(stalled) as broker:
        mq = connect(broker.url)
        redrive = start(mq.redrive, "q")
        assert stalled.reached.wait(PATIENCE_S)
        closing = start(mq.close)
        refused = threading.Event()
        while not refused.is_set():
            try:
                start(mq.stats, "q").result(0.01)
            except Closed:
                refused.set()
            except TimeoutError:
                continue
        assert not closing.done()
        stalled.release.set()
        assert redrive.result(PATIENCE_S).count == 3
        closing.result(PATIENCE_S)


def test_closing_ends_the_pause_before_a_retry(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mqlite.client.retries, "backoff", lambda *_: 5 * PATIENCE_S)
    cut = threading.Event()

    def script(peer: Peer) -> None:
        peer.cut()
        cut.set()

    with scripted(script) as peer:
        mq = connect(peer.url, retry_for="10m")
        settle = start(mq.complete, "q", 1, "t")
        assert cut.wait(PATIENCE_S)
        mq.close()
        with pytest.raises((OutcomeUnknown, Closed)):
            settle.result(PATIENCE_S)


@pytest.mark.parametrize("kind", ["sync"])
def test_closing_breaks_off_a_long_poll_that_is_still_connecting(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    connecting, go_on = threading.Event(), threading.Event()
    really = HttpClientConnection.connect

    def slowly(connection: HttpClientConnection) -> None:
        connecting.set()
        assert go_on.wait(PATIENCE_S)
        really(connection)

    monkeypatch.setattr(HttpClientConnection, "connect", slowly)
    with stub.serving(stub.empty) as broker:
        mq = connect(broker.url)
        poll = start(mq.receive, "q", wait="20s")
        assert connecting.wait(PATIENCE_S)
        closing = start(mq.close)
        eventually(lambda: insight.closing(mq))
        go_on.set()
        with pytest.raises(Closed):
            poll.result(PATIENCE_S)
        closing.result(PATIENCE_S)
    assert broker.requests == []


@pytest.mark.parametrize("kind", ["sync"])
@forks
def test_a_forked_child_has_connections_of_its_own(connect: Connect) -> None:
    def script(peer: Peer) -> None:
        parent = peer.serve(STATS)
        peer.serve(STATS).close()
        peer.read(parent)
        parent.sendall(STATS)

    with scripted(script) as peer:
        mq = connect(peer.url)
        mq.stats("q")
        child = os.fork()
        if child == 0:
            try:
                mq.stats("q")
                os._exit(0)
            except BaseException:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        mq.stats("q")
    assert len(peer.connections) == 2


@pytest.mark.parametrize("kind", ["sync"])
@forks
def test_a_fork_does_not_inherit_what_other_threads_hold(connect: Connect) -> None:
    stalled = Stalled({"messages": []})
    with stub.serving(stalled) as broker:
        mq = connect(broker.url)
        poll = start(mq.receive, "q", wait="20s")
        assert stalled.reached.wait(PATIENCE_S)
        child = os.fork()
        if child == 0:
            mq.close()  # has nothing to wait for
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        stalled.release.set()
        assert poll.result(PATIENCE_S) == []


def in_a_loop(work: Callable[[], Any]) -> Any:
    return asyncio.run(work())


def test_an_async_client_belongs_to_one_loop() -> None:
    with stub.serving(stub.empty) as broker:
        client = mqlite.AsyncClient(broker.url)  # may be made anywhere

        async def first() -> None:
            await client.list_queues()
            with pytest.raises(MqliteError, match="another event loop"):
                await asyncio.to_thread(in_a_loop, client.list_queues)
            with pytest.raises(MqliteError, match="another event loop"):
                await asyncio.to_thread(in_a_loop, lambda: client.send("q", b"x"))
            await client.close()

        asyncio.run(first())
    assert broker.methods == ["ListQueues"]


def test_an_async_client_provides_a_blocking_client_for_threads() -> None:
    with stub.serving(stub.empty) as broker:

        async def main() -> None:
            url = broker.url.replace("http://", "mqlite://tok@")
            async with await mqlite.connect_async(url, timeout=7) as client:
                threads = client.blocking()
                assert threads.base_url == client.base_url
                assert threads.clock is client.clock
                await asyncio.to_thread(threads.list_queues)
                threads.close()
                assert await client.list_queues() == []

        asyncio.run(main())
    assert [request.token for request in broker.requests] == ["Bearer tok"] * 2


def test_a_cancelled_call_ends_its_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mqlite.client.asynchronous._UNDO_TIME_LIMIT_S", 0.01)
    gone = threading.Event()

    def script(peer: Peer) -> None:
        peer.hang()
        gone.set()

    async def main(url: str) -> None:
        async with await mqlite.connect_async(url) as client:
            poll = asyncio.create_task(client.receive("q", wait=20))
            await asyncio.to_thread(eventually, lambda: bool(peer.bodies))
            poll.cancel()
            with pytest.raises(asyncio.CancelledError):
                await poll
            assert await asyncio.to_thread(gone.wait, PATIENCE_S)

    with scripted(script) as peer:
        asyncio.run(main(peer.url))


class Cancelled:
    """A broker whose client has cancelled a receive, and which is slow to take notice."""

    def __init__(self) -> None:
        self.receiving = threading.Event()
        self.cancelling = threading.Event()
        self.release = threading.Event()
        self.attempts: list[str] = []

    def __call__(self, method: str, body: dict[str, Any]) -> stub.Answer:
        self.attempts.append(body["receive_attempt_id"])
        reached = self.receiving if method == "Receive" else self.cancelling
        reached.set()
        assert self.release.wait(PATIENCE_S)
        return 200, {"messages": [], "ok": True}


async def cancel_a_receive(client: mqlite.AsyncClient, broker: Cancelled) -> None:
    receiving = asyncio.create_task(client.receive("q"))
    await asyncio.to_thread(broker.receiving.wait, 30)
    receiving.cancel()
    with pytest.raises(asyncio.CancelledError):
        await receiving


def test_closing_waits_until_a_cancelled_receive_is_undone() -> None:
    behaviour = Cancelled()

    async def main(url: str) -> None:
        client = await mqlite.connect_async(url)
        await cancel_a_receive(client, behaviour)
        closing = asyncio.create_task(client.close())
        await asyncio.to_thread(behaviour.cancelling.wait, 30)
        assert not closing.done()
        behaviour.release.set()
        await closing

    with stub.serving(behaviour) as broker:
        asyncio.run(main(broker.url))
    assert broker.methods == ["Receive", "CancelReceive"]
    assert len(set(behaviour.attempts)) == 1


def test_a_cancelled_receive_is_undone_when_the_broker_is_back() -> None:
    behaviour = Cancelled()
    behaviour.release.set()
    stopping = [503, 503]

    def answer(method: str, body: dict[str, Any]) -> stub.Answer:
        if method == "CancelReceive" and stopping:
            return stopping.pop(), {"code": "unavailable", "message": "", "reason": "closing"}
        if method == "Receive":
            behaviour.receiving.set()
            assert behaviour.cancelling.wait(PATIENCE_S)
        return behaviour(method, body)

    async def main(url: str) -> None:
        async with await mqlite.connect_async(url) as client:
            await cancel_a_receive(client, behaviour)
            behaviour.cancelling.set()

    with stub.serving(answer) as broker:
        asyncio.run(main(broker.url))
    assert broker.methods == ["Receive", *["CancelReceive"] * 3]


def test_closing_stops_waiting_for_an_undo_after_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mqlite.client.asynchronous, "_UNDO_TIME_LIMIT_S", 0.01)
    behaviour = Cancelled()
    ended: list[str] = []

    def answer(method: str, body: dict[str, Any]) -> stub.Answer:
        try:
            return behaviour(method, body)
        finally:
            ended.append(method)

    async def main(url: str) -> None:
        async with await mqlite.connect_async(url) as client:
            await cancel_a_receive(client, behaviour)

    with stub.serving(answer) as broker:
        asyncio.run(main(broker.url))
        assert ended == []
        behaviour.release.set()


def test_an_attempt_id_is_reused_only_after_its_canceled_receive_is_undone() -> None:
    behaviour = Cancelled()

    async def main(url: str) -> None:
        async with await mqlite.connect_async(url) as client:
            receiving = asyncio.create_task(client.receive("q", attempt_id="x"))
            await asyncio.to_thread(behaviour.receiving.wait, 30)
            receiving.cancel()
            await asyncio.wait([receiving])
            again = asyncio.create_task(client.receive("q", attempt_id="x"))
            await asyncio.to_thread(behaviour.cancelling.wait, 30)
            behaviour.release.set()
            assert await again == []

    with stub.serving(behaviour) as broker:
        asyncio.run(main(broker.url))
    assert broker.methods == ["Receive", "CancelReceive", "Receive"]


@pytest.mark.parametrize("kind", ["sync"])
@pytest.mark.skipif(not hasattr(signal, "pthread_kill"), reason="needs signals to a thread")
def test_an_interrupted_receive_is_undone(connect: Connect) -> None:
    def interrupt(method: str, body: dict[str, Any]) -> stub.Answer:
        if method == "Receive":
            signal.pthread_kill(main, signal.SIGINT)
            assert undone.wait(PATIENCE_S)
        else:
            undone.set()
        return 200, {"messages": [], "ok": True}

    main, undone = threading.get_ident(), threading.Event()
    with stub.serving(interrupt) as broker:
        mq = connect(broker.url)
        with pytest.raises(KeyboardInterrupt):
            mq.receive("q", wait="20s")
        assert broker.methods == ["Receive", "CancelReceive"]
        assert mq.receive_deferred("q", []) == []


def test_a_connection_closed_while_the_loop_was_blocked_is_replaced() -> None:
    closed = threading.Event()

    def script(peer: Peer) -> None:
        peer.serve(STATS).close()
        closed.set()
        peer.serve(STATS)

    async def main(url: str) -> None:
        async with await mqlite.connect_async(url, retry_for=0) as client:
            await client.stats("q")
            assert closed.wait(PATIENCE_S)  # the loop sees nothing while it waits here
            client._connections._last_attempt_ended_at -= 1  # as if it had been a second
            await client.stats("q")

    with scripted(script) as peer:
        asyncio.run(main(peer.url))


def test_a_call_that_is_canceled_while_connecting_closes_its_socket(monkeypatch) -> None:
    opened, connect = [], socket.socket.connect

    def record(sock, address):
        opened.append(sock)
        connect(sock, address)

    async def main(url: str, iterations: int) -> None:
        async with await mqlite.connect_async(url) as client:
            call = asyncio.create_task(client.list_queues())
            for _ in range(iterations):
                await asyncio.sleep(0)
            call.cancel()
            await asyncio.wait([call])

    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setattr(socket.socket, "connect", record)
        for iterations in range(15):
            asyncio.run(main(f"http://127.0.0.1:{server.getsockname()[1]}", iterations))
    assert {sock.fileno() for sock in opened} == {-1}
