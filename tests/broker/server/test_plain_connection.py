"""On a uvicorn that is newer than mqlite, the broker keeps its guarantees.

The imported tests run a second time here, on the plain connection.
"""

# ruff: noqa: F401

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack

import pytest
import uvicorn

from broker.server.test_hostile_bytes import (
    test_a_bad_token_gets_401_even_with_a_large_body,
    test_a_connection_refused_before_its_body_arrived_is_closed,
    test_an_authorization_trailer_does_not_authenticate,
)
from broker.server.test_http import (
    STATS,
    test_a_body_that_never_ends_is_cut_off_after_the_refusal,
    test_a_declared_length_above_the_limit_is_refused_before_the_body_is_there,
    test_a_stalled_reader_counts_against_the_budget_and_is_dropped,
    test_an_offer_to_upgrade_is_declined,
    test_expect_100_continue_gets_an_interim_response,
    test_pipelined_requests_are_handled_in_order,
    test_silent_connections_are_closed,
    test_slow_requests_are_ended,
)
from broker.support import TOKEN, Api, connect, exchange, post_bytes, read_all
from broker.test_polls import (
    POLL,
    test_a_client_that_pipelined_behind_its_poll_and_goes_away,
    test_a_message_is_released_when_its_client_disconnects_after_the_claim,
    test_a_poll_whose_client_disconnects_claims_nothing,
    test_a_send_ends_the_wait,
    test_messages_return_to_the_queue_when_a_shutdown_cuts_off_the_response,
    test_messages_return_to_the_queue_when_the_client_drops_the_response,
    test_stopping_the_broker_ends_polls_with_nothing,
)
from broker.test_serve import (
    test_a_request_that_is_being_read_is_finished_before_the_stop,
    test_an_unfinished_request_does_not_block_the_stop_after_the_grace_period,
    test_idle_connections_do_not_hold_up_the_stop,
)
from mqlite.broker.limits import Timeouts
from mqlite.broker.serve import serving
from mqlite.broker.server import plain_connection
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from mqlite.runtime import open_files
from support.patience import PATIENCE_S, eventually


@pytest.fixture(autouse=True)
def _newer_uvicorn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uvicorn, "__version__", "0.999.0rc1")


@pytest.fixture
def shared_url(url: str) -> str:
    """The package's shared broker may have started with the tuned connection."""
    return url


@pytest.mark.slow
def test_the_broker_serves_without_the_internals_of_uvicorn() -> None:
    program = """
import logging, sys, uvicorn, mqlite
logging.basicConfig()
uvicorn.__version__ = "0.999.0"
sys.modules["uvicorn.protocols.http.httptools_impl"] = None
with mqlite.open(":memory:") as mq, mq.serving(tokens="off") as url, mqlite.connect(url) as client:
    client.create_queue("q")
    client.send("q", "hello")
    print(client.receive("q")[0].text)
"""
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.stdout == "hello\n", done.stderr
    assert "uvicorn 0.999.0 is newer than this mqlite" in done.stderr


def test_a_header_is_bounded(url: str) -> None:
    start = b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\nX: "
    assert exchange(url, start + b"x" * 60_000 + b"\r\n\r\n").startswith(b"HTTP/1.1 200 ")
    assert exchange(url, start.ljust(64 * 1024 + 1, b"x")).startswith(b"HTTP/1.1 400 ")


def test_a_long_poll_outlasts_the_timeouts_for_its_request(
    mq: Embedded, clock: ManualClock
) -> None:
    mq.create_queue("q")
    timeouts = Timeouts(request=0.05, idle=0.05)
    with serving(mq, tokens=[TOKEN], timeouts=timeouts) as url, connect(url) as poll:
        poll.sendall(post_bytes("Receive", POLL))
        eventually(lambda: clock.waiting == 1)
        assert exchange(url, STATS[:-1]).startswith(b"HTTP/1.1 408 ")
        mq.send("q", b"hi")
        assert b'"aGk="' in read_all(poll)


def test_near_the_limit_on_open_files_only_long_polls_are_refused(
    mq: Embedded, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_files, "max_lasting_connections", lambda: 1)
    mq.create_queue("q")
    with serving(mq, tokens=[TOKEN]) as url:
        api = Api(url)
        with connect(url) as lasting:
            lasting.sendall(STATS)
            assert lasting.recv(65536).startswith(b"HTTP/1.1 200 ")
            assert b"open files" in api.post("Receive", POLL).raw
            reply = api.post("Stats", {"queue": "q"})
            assert (reply.status, reply.headers["connection"]) == (200, "close")
        eventually(lambda: "connection" not in api.post("Stats", {"queue": "q"}).headers)


def test_a_refused_body_does_not_hold_up_the_stop(mq: Embedded) -> None:
    timeouts = Timeouts(request=3600, grace=3600)
    with ExitStack() as client, serving(mq, tokens=[TOKEN], timeouts=timeouts) as url:
        connection = client.enter_context(connect(url))
        connection.sendall(post_bytes("Stats", b"{}", token="wrong")[:-1])
        assert connection.recv(65536).startswith(b"HTTP/1.1 401 ")


def test_a_client_that_pipelines_without_end_is_disconnected(
    mq: Embedded, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plain_connection, "_MAX_PIPELINED_BYTES", 0)
    mq.create_queue("q")
    with serving(mq, tokens=[TOKEN]) as url, connect(url) as connection:
        connection.sendall(post_bytes("Receive", POLL))
        eventually(lambda: clock.waiting == 1)
        connection.sendall(STATS)
        Api(url).ok("Stats", queue="q")  # By now the broker has read the other connection, too.
        mq.send("q", b"hi")
        assert read_all(connection).count(b"HTTP/1.1 ") == 1
