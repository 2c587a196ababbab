"""Requests on a busy connection when the client disconnects or the broker stops."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from http.client import HTTPResponse

import pytest

import mqlite
from broker.support import TOKEN, connect, post_bytes
from processes.others import stop
from support.patience import PATIENCE_S, eventually

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs signals")

BROKER = """
import logging, os, sys, mqlite, mqlite.broker.server.lifecycle
mqlite.broker.server.lifecycle._WIND_DOWN_S = 3600
def ready(url):
    print(url, flush=True)
    logging.basicConfig(stream=sys.stdout, level="INFO")
with mqlite.open(":memory:") as mq:
    mq.create_queue("q", lock_duration="5m")
    mq.send_batch("q", [b""] * 3)
    mq.serve("127.0.0.1:0", tokens=[os.environ["TOKEN"]], ready=ready)
"""

Running = tuple[subprocess.Popen[str], str]


@pytest.fixture
def running(either_loop: str) -> Iterator[Running]:
    command = [sys.executable, "-c", either_loop + BROKER]
    env = os.environ | {"TOKEN": TOKEN}
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield process, process.stdout.readline().strip()
        process.kill()


def ask(connection: socket.socket, request: bytes) -> HTTPResponse:
    connection.sendall(request)
    with HTTPResponse(connection) as answer:
        answer.begin()
        answer.read()
    return answer


@pytest.mark.costly
def test_a_receive_whose_client_has_left_before_it_is_read_is_undone(running: Running) -> None:
    process, url = running
    receive = post_bytes("Receive", b'{"queue": "q"}')
    with connect(url) as connection:
        for _ in range(2):  # the next one is answered at once
            ask(connection, receive)
        stop(process)
        connection.sendall(receive)
        connection.shutdown(socket.SHUT_WR)
        process.send_signal(signal.SIGCONT)
        assert connection.recv(1) == b""
    with mqlite.connect(url, token=TOKEN) as mq:
        eventually(lambda: mq.stats("q").active == 1)


@pytest.mark.costly
def test_a_send_during_a_sigterm_shutdown_gets_its_response(running: Running) -> None:
    process, url = running
    assert process.stdout is not None
    send = post_bytes("Send", b'{"queue": "q", "messages": [{}]}')
    with connect(url) as connection:
        ask(connection, send)
        process.terminate()
        assert any("broker stopping" in line for line in process.stdout)
        answer = ask(connection, send)
    assert (answer.status, answer.will_close) == (200, True)
    assert process.wait(PATIENCE_S) == 0
