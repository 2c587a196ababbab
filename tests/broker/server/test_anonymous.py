"""Clients without a token cannot take the memory or the files of the others."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

import mqlite
from broker.server.test_http import STATS
from broker.support import TOKEN, connect, exchange, post_bytes, read_all
from mqlite.broker.serve import serving
from mqlite.broker.server import anonymous
from mqlite.runtime import open_files

pytestmark = pytest.mark.usefixtures("either_loop")

HEADER = b"GET /healthz HTTP/1.1\r\nHost: test\r\n"
HEALTH = HEADER + b"\r\n"
OK = b"HTTP/1.1 200 "


@pytest.fixture
def clients(mq):
    mq.create_queue("q")
    with ExitStack() as stack:
        yield stack


def ask(connection, request):
    connection.sendall(request)
    return connection.recv(65536)


@pytest.mark.parametrize(
    "large",
    [HEADER + b"X: " + b"x" * 60_000, HEADER + b"a:\r\n" * 400, b"GET /" + b"x" * 60_000],
    ids=["value", "lines", "url"],
)
def test_the_oldest_large_header_is_refused_first(mq, clients, monkeypatch, large):
    monkeypatch.setattr(anonymous, "MAX_ANONYMOUS_BYTES", 300_000)
    with serving(mq, tokens=[TOKEN]) as url:
        small, *others = [clients.enter_context(connect(url)) for _ in range(6)]
        small.sendall(HEADER)
        for other in others:
            other.sendall(large)
            exchange(url, HEADER + b"Connection: close\r\n\r\n")  # The broker has now read it.
        refusal = read_all(others[0])
        assert refusal.startswith(b"HTTP/1.1 503 ")
        assert b"retry-after: 1" in refusal
        assert b"valid token" in refusal
        assert ask(small, b"\r\n").startswith(OK)


def test_finished_and_authenticated_requests_do_not_count(mq, clients, monkeypatch):
    monkeypatch.setattr(anonymous, "MAX_ANONYMOUS_BYTES", 20_000)
    with serving(mq, tokens=[TOKEN]) as url:
        checker, *consumers = [clients.enter_context(connect(url)) for _ in range(2)]
        for _ in range(20):
            consumers.append(clients.enter_context(connect(url)))
            assert ask(consumers[-1], STATS).startswith(OK)
            consumers[-1].sendall(HEADER + b"X: " + b"x" * 30_000)
            assert ask(checker, HEALTH).startswith(OK)
        assert all(ask(each, b"\r\n\r\n").startswith(OK) for each in consumers[1:])


@pytest.mark.parametrize("sent", [b"", HEALTH, post_bytes("Send", b"{}", token="wrong")])
def test_a_client_with_a_token_displaces_the_oldest_without(mq, clients, monkeypatch, sent):
    monkeypatch.setattr(open_files, "max_lasting_connections", lambda: 1)
    monkeypatch.setattr(open_files, "max_connections", lambda: 2)
    with serving(mq, tokens=[TOKEN]) as url:
        oldest, newer = [clients.enter_context(connect(url)) for _ in range(2)]
        if sent:
            assert all(ask(each, sent) for each in (oldest, newer))
        response = ask(clients.enter_context(connect(url)), STATS)
        assert response.startswith(OK)
        assert b"connection: close" not in response
        assert b"open files" in read_all(oldest)
        assert ask(newer, HEALTH).startswith(OK)


def test_a_connection_above_the_limit_gets_a_clear_refusal(mq, clients, monkeypatch):
    monkeypatch.setattr(open_files, "max_connections", lambda: 1)
    with serving(mq, tokens=[TOKEN]) as url:
        assert ask(first := clients.enter_context(connect(url)), STATS).startswith(OK)
        with mqlite.connect(url, token=TOKEN, retry_for=0) as client:
            for _ in range(3):
                with pytest.raises(mqlite.Unavailable, match="open files") as raised:
                    client.send("q", "x")
                assert raised.value.reason == "overloaded"
        assert ask(first, STATS).startswith(OK)
