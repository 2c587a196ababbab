"""What sqld does when it restarts, refuses a token or meets one of its limits."""

from __future__ import annotations

import math
import random
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

import mqlite
from mqlite.clock import ManualClock
from mqlite.engine.messages.send import send
from mqlite.receiver.logins import is_login_refusal
from support import libsql
from support.libsql import HranaServer
from support.patience import PATIENCE_S

pytestmark = pytest.mark.slow


@pytest.fixture
def server(path: Path) -> Iterator[HranaServer]:
    with libsql.sqlite_server(path) as server:
        yield server


@pytest.fixture
def mq(server: HranaServer) -> Iterator[mqlite.Embedded]:
    with mqlite.open(server.url, clock=ManualClock(), max_message_bytes=10_000_000) as mq:
        mq.create_queue("q", dedup_window="1h")
        yield mq


@pytest.fixture
def patient_client(server: HranaServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, each side needs longer for a huge batch than the other waits."""
    server.idle_s = 3 * PATIENCE_S
    monkeypatch.setattr("mqlite.stores.libsql.hrana.RESPONSE_TIMEOUT_S", 3 * PATIENCE_S)


def restart_after(server: HranaServer, responses: int) -> None:
    """The server shuts down after so many responses, and is back after one refusal."""
    states = iter([each == responses for each in range(1, responses + 1)])
    server.shutting_down = not responses

    def switch(_: bytes) -> None:
        server.shutting_down = next(states, False)

    server.interfere = switch


@pytest.mark.parametrize("responses", range(3))
def test_a_restart_is_waited_for(server: HranaServer, mq: mqlite.Embedded, responses: int):
    restart_after(server, responses)
    mq.send("q", "once")
    restart_after(server, responses)
    with mqlite.open(server.url, clock=ManualClock()) as other:
        assert other.stats("q").active == 1


@pytest.mark.realtime
def test_a_long_restart_is_a_transient_error(server: HranaServer, mq: mqlite.Embedded, monkeypatch):
    monkeypatch.setattr("mqlite.stores.libsql.store.DEFAULT_LOCK_TIMEOUT_S", 0.1)
    server.shutting_down = True
    with pytest.raises(mqlite.Unavailable, match="restarting"):
        mq.core.store.run(send("q", [mqlite.message("x")], max_bytes=9), timeout=0.1)
    with pytest.raises(mqlite.Unavailable, match="restarting"):
        mqlite.open(server.url)


def test_a_wrong_address_is_no_restart(server: HranaServer):
    for body in (b"<html>", b"""{"error": "Namespace `shpo` doesn't exist"}"""):
        response = b"HTTP/1.1 404 Not Found\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
        server.interfere = lambda _, response=response: response
        with pytest.raises(mqlite.InvalidArgument, match="no libSQL database"):
            mqlite.open(server.url)


def test_a_read_only_token_is_refused_without_a_retry(server: HranaServer, mq: mqlite.Embedded):
    server.read_only = True
    responses: list[bytes] = []
    server.interfere = responses.append
    with pytest.raises(mqlite.Unavailable, match=r"refuses the token.*Write permission") as caught:
        mq.send("q", "x")
    assert is_login_refusal(caught.value)
    assert sum(each.startswith(b"HTTP/1.1 403") for each in responses) == 1
    with mqlite.open(server.url, visit=True) as visitor:
        assert visitor.stats("q").total == 0


def test_a_transaction_ended_for_a_waiting_process_is_rolled_back_entirely(
    server, mq: mqlite.Embedded
):
    def write() -> None:
        with mq.transaction() as tx:
            tx.send("q", "never")
            server.transaction_s = 0
            other.send("q", "kept")

    with (
        mqlite.open(server.url, clock=ManualClock()) as other,
        pytest.raises(mqlite.Unavailable, match="time limit"),
    ):
        write()
    assert [each.text for each in mq.peek("q")] == ["kept"]


def test_a_batch_that_outlasts_the_transaction_limit_says_so(server, mq, monkeypatch):
    # A real timeout also uses up the time for retries.
    monkeypatch.setattr("mqlite.stores.libsql.store.retry_delay_s", lambda _: None)
    server.transaction_s = 0
    server.interfere = lambda _: server.time_out_transactions()
    with pytest.raises(mqlite.Unavailable, match=r"time limit .* split a large batch") as raised:
        mq.enqueue_batch([mqlite.job("q", "x", unique=key) for key in "abc"])
    assert raised.value.reason == "database_locked"
    assert mq.stats("q").total == 0


def test_values_that_the_protocol_lacks_leave_the_transaction_usable(mq: mqlite.Embedded):
    with mq.transaction() as tx:
        for value in (2**63, -(2**63) - 1, math.inf, -math.inf, "\ud800"):
            with pytest.raises(mqlite.InvalidArgument):
                tx.execute("SELECT ?", [value])
        with pytest.raises(mqlite.InvalidArgument, match="infinite"):
            tx.execute("SELECT 9e999")
        with pytest.raises(mqlite.MessageTooLarge):
            tx.execute("SELECT length(?)", [bytes(5_000_001)])
        edges = (2**63 - 1, -(2**63), math.nan)
        assert tx.execute("SELECT ?, ?, ?", edges).fetchone() == (*edges[:2], None)
        tx.send("q", "kept")
    assert mq.stats("q").active == 1


def test_a_protocol_error_is_explained_and_releases_the_lock(server, mq, path: Path, monkeypatch):
    with (  # noqa: PT012
        pytest.raises(mqlite.Unavailable, match="Could not deserialize"),
        mq.transaction() as tx,
    ):
        monkeypatch.setattr(libsql, "_is_valid", lambda _: False)
        tx.execute("SELECT ?", [1])
    other = sqlite3.connect(path, timeout=0)
    other.execute("BEGIN IMMEDIATE")
    other.close()


def test_a_failed_statement_of_the_queue_is_no_error_of_sqlite3(server, mq: mqlite.Embedded):
    libsql.rows(server.url, "DROP TABLE mqlite_dedup")
    with pytest.raises(mqlite.Unavailable, match="no such table"):
        mq.send("q", "x")
    with mq.transaction() as tx, pytest.raises(mqlite.Unavailable, match="no such table"):
        tx.send("q", "x")


def test_a_value_over_the_limit_of_a_row_is_too_large(mq: mqlite.Embedded):
    for write in (mq.set_value, mq.append_item):
        with pytest.raises(mqlite.MessageTooLarge):
            write("key", bytes(6_000_000))
    assert mq.get_values(["key"]) == {}


@pytest.mark.parametrize(("number", "size"), [(33_000, 0), (90, 60_000)])
@pytest.mark.usefixtures("patient_client")
def test_long_lists_of_ids_and_groups(mq: mqlite.Embedded, number: int, size: int):
    names = [str(each).zfill(size) for each in range(number)]
    batch = [mqlite.message(message_id=name, group_id=name[:size]) for name in names]
    assert mq.send_batch("q", batch)[-90:] == mq.send_batch("q", batch[-90:])
    assert mq.stats("q").active == number


def test_a_long_list_of_numbers(mq: mqlite.Embedded):
    seq = mq.send("q", "x", delay="1h")
    assert mq.deliver_now("q", [*range(2**62, 2**62 + 270_000), seq]) == 1


@pytest.mark.parametrize("started", [libsql.sqlite_server, libsql.turso_server])
def test_any_text_is_an_id_and_a_group(started, path: Path):
    chosen = random.Random(1)
    pieces = [*map(chr, range(32)), *'"\\%/ é😀1.e-', "%22", "%25"]
    names = [*{"".join(chosen.choices(pieces, k=chosen.randint(1, 4))): 0 for _ in range(150)}]
    with started(path) as server, mqlite.open(server.url, clock=ManualClock()) as mq:
        mq.create_queue("q", dedup_window="1h", ordering_mode="group_fifo")
        for body in "aab":
            batch = [
                mqlite.message(body, message_id=n + body * (body == "b"), group_id=n) for n in names
            ]
            mq.send_batch("q", batch)
        for body in "ab":
            got = mq.receive("q", max_messages=256)
            assert [(each.text, each.group_id) for each in got] == [(body, n) for n in names]
            mq.complete_batch("q", got)
        assert mq.stats("q").total == 0


@pytest.mark.parametrize(
    ("token", "reason", "shown"),
    [
        ("abc.def", b"The JWT has\\nexpired", "(The JWT has expired)"),
        ("", b"Unauthorized", "(Unauthorized; the variable is not set)"),
        ("abc.def", b"bad 'Bearer abc.def'", "(bad 'Bearer ***)"),
        ("abcd" * 200, b"bad " + b"abcd" * 200, "(bad ***)"),
    ],
    ids=["expired", "missing", "quoted", "quoted in part"],
)
def test_a_refused_token_has_the_servers_reason(server, monkeypatch, token, reason, shown):
    monkeypatch.setenv("MQLITE_DB_AUTH_TOKEN", token)
    body = b'{"error": "%b"}' % reason
    server.interfere = lambda _: (
        b"HTTP/1.1 401 No\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    )
    with pytest.raises(mqlite.Unavailable) as refusal:
        mqlite.open(server.url)
    assert shown in str(refusal.value)
