"""When the server restarts or disconnects, only safe calls are retried, and errors are true."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import psycopg
import pytest

import mqlite
from mqlite.embedded.dispatch import dispatch_async
from mqlite.errors import OutcomeUnknown, Unavailable
from mqlite.requests.publishing import Publish
from support import postgres
from support.patience import eventually, start

COMMIT: Final = b"COMMIT\0"


class Wire:
    """The way to the server. It is cut when something is said that contains `cut`: the server hears
    that still, and what it answers reaches nobody."""

    def __init__(self, listener: socket.socket) -> None:
        self.cut: bytes | None = None
        self._listener = listener
        self._server = str(postgres.folder() / ".s.PGSQL.5432")

    def serve(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                server = socket.socket(socket.AF_UNIX)
                server.connect(self._server)
                cut = threading.Event()
                threading.Thread(target=self._say, args=(client, server, cut), daemon=True).start()
                threading.Thread(
                    target=self._answer, args=(client, server, cut), daemon=True
                ).start()

    def _say(self, client: socket.socket, server: socket.socket, cut: threading.Event) -> None:
        with suppress(OSError):
            while said := client.recv(65536):
                if self.cut is not None and self.cut in said:
                    self.cut = None
                    cut.set()
                server.sendall(said)
            server.shutdown(socket.SHUT_RDWR)

    def _answer(self, client: socket.socket, server: socket.socket, cut: threading.Event) -> None:
        with client, server, suppress(OSError):
            while (answer := server.recv(65536)) and not cut.is_set():
                client.sendall(answer)
            client.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def wire() -> Iterator[Wire]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        wire = Wire(listener)
        threading.Thread(target=wire.serve, daemon=True).start()
        yield wire
        listener.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def mq(wire: Wire) -> Iterator[Any]:
    """A queue behind the wire, with two messages in `q`."""
    port = wire._listener.getsockname()[1]
    schema = postgres.fresh_schema().partition("schema=")[2]
    url = f"postgresql://postgres@127.0.0.1:{port}/postgres?schema={schema}"
    with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        mq.create_queue("once", dedup_window="1h")
        mq.create_queue("groups", ordering_mode="group_fifo")
        mq.send_batch("q", ["a", "b"])
        yield mq


def test_a_settlement_is_retried_after_a_cut_connection(mq: Any, wire: Wire) -> None:
    [message] = mq.receive("q")
    wire.cut = b"DELETE FROM"  # which commits by itself
    message.complete()
    assert wire.cut is None
    assert mq.stats("q").total == 1


def test_a_claim_is_retried_after_its_lost_leases_are_released(mq: Any, wire: Wire) -> None:
    wire.cut = COMMIT
    assert [message.text for message in mq.receive("q")] == ["a"]
    assert wire.cut is None
    assert mq.stats("q").locked == 1


def test_a_send_is_retried_if_the_queue_detects_duplicates(mq: Any, wire: Wire) -> None:
    wire.cut = COMMIT
    first = mq.send("once", "x", message_id="1")
    assert wire.cut is None
    assert mq.send("once", "x", message_id="1") == first
    assert mq.stats("once").total == 1


def test_a_send_with_a_lost_commit_response_has_an_unknown_outcome(mq: Any, wire: Wire) -> None:
    wire.cut = b"INSERT INTO"  # which commits by itself
    with pytest.raises(OutcomeUnknown):
        mq.send("q", "c")
    assert mq.stats("q").total == 3


def test_a_receive_and_delete_with_an_unknown_outcome_is_undone(mq: Any, wire: Wire) -> None:
    wire.cut = COMMIT
    with pytest.raises(OutcomeUnknown):
        mq.receive("q", mode="receive_and_delete")
    eventually(lambda: mq.stats("q").total == 2)
    assert [message.text for message in mq.receive("q", max_messages=2)] == ["a", "b"]


def test_a_transaction_cut_before_its_commit_is_retried(mq: Any, wire: Wire) -> None:
    wire.cut = b"INSERT INTO"
    mq.send("groups", "x", group_id="1")
    assert wire.cut is None
    assert mq.stats("groups").total == 1


def test_a_restart_of_the_server_is_not_noticed() -> None:
    """Neither by who works meanwhile, nor by whose connections were idle."""
    url = postgres.fresh_schema()
    sent: list[str] = []
    stop = threading.Event()
    with mqlite.open(url) as here, mqlite.open(url) as there:
        here.create_queue("q", dedup_window="1h")

        def send() -> None:
            while not stop.is_set():
                text = str(len(sent))
                here.send("q", text, message_id=text)
                sent.append(text)

        sending = start(send)
        received = {message.text for message in there.receive("q", wait="20s")}
        postgres.restart()
        before = len(sent)
        while len(received) < before + 10:
            for message in there.receive("q", max_messages=100, wait="20s"):
                assert message.text not in received
                received.add(message.text)
                message.complete()
        stop.set()
        sending.result()


@contextmanager
def administrator() -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(postgres.server(), autocommit=True) as connection:
        connection.execute("SET default_transaction_read_only = off")
        yield connection


def new_session_is_read_only() -> bool:
    with psycopg.connect(postgres.server()) as connection:
        return connection.execute("SHOW default_transaction_read_only").fetchone() == ("on",)


def test_a_server_that_takes_no_writes_for_a_moment_is_waited_for() -> None:
    """As while another one takes over."""
    with mqlite.open(postgres.fresh_schema()) as mq, administrator() as control:
        mq.create_queue("q")
        control.execute("ALTER SYSTEM SET default_transaction_read_only = on")
        control.execute("SELECT pg_reload_conf()")
        try:
            # A reload is asynchronous. Once a new session has the setting, the server has also
            # signaled the existing sessions.
            eventually(new_session_is_read_only)
            with pytest.raises(Unavailable) as refused:
                mq.send("q", "x")
            assert refused.value.reason == "read_only"
            sending = start(mq.send, "q", "y")
        finally:
            control.execute("ALTER SYSTEM RESET default_transaction_read_only")
            control.execute("SELECT pg_reload_conf()")
        sending.result()
        assert [message.text for message in mq.receive("q")] == ["y"]


def test_a_reached_connection_limit_is_reported_as_overloaded() -> None:
    with administrator() as control:
        control.execute("CREATE ROLE crowd LOGIN CONNECTION LIMIT 0")
    with pytest.raises(Unavailable, match=r"reached its connection limit.*connections=") as refused:
        mqlite.open(postgres.fresh_schema().replace("user=postgres", "user=crowd"))
    assert refused.value.reason == "overloaded"


@pytest.mark.realtime
def test_a_pool_that_was_refused_a_connection_leaves_its_spare_ones_to_others() -> None:
    url = postgres.fresh_schema().replace("user=postgres", "user=small")
    sessions = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'small'"
    with administrator() as control:
        control.execute("CREATE ROLE small LOGIN CONNECTION LIMIT 3")
        control.execute(f"CREATE SCHEMA {url.rpartition('=')[2]} AUTHORIZATION small")
        with mqlite.open(url, clock=mqlite.ManualClock()) as mq:

            def hold_a_connection():
                with mq.transaction() as transaction:
                    transaction.execute("SELECT pg_sleep(0.5)")

            for each in [start(hold_a_connection) for _ in range(5)]:
                each.result()
            eventually(lambda: control.execute(sessions).fetchall() == [(1,)], within_s=5)


def test_a_full_disk_is_reported_until_space_is_freed(tmp_path: Path) -> None:
    server = postgres.folder()
    disk = server / "small"
    disk.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(disk)],
        capture_output=True,
        text=True,
    )
    if mounted.returncode:
        pytest.skip(f"no disk can be mounted here, which takes root: {mounted.stderr}")
    try:
        os.chown(disk, server.stat().st_uid, -1)
        with administrator() as control:
            control.execute(f"CREATE TABLESPACE small LOCATION '{disk}'")
        url = f"{postgres.fresh_schema()}&options=-cdefault_tablespace%3Dsmall"
        with mqlite.open(url) as mq:
            mq.create_queue("q")
            with pytest.raises(Unavailable) as refused:
                mq.send_batch("q", [os.urandom(1_000_000) for _ in range(8)])
            assert refused.value.reason == "disk_full"
            schema = url.partition("schema=")[2].partition("&")[0]
        with administrator() as control:
            control.execute(f"DROP SCHEMA {schema} CASCADE")
            control.execute("CHECKPOINT")
            control.execute("DROP TABLESPACE small")
    finally:
        subprocess.run(["umount", str(disk)], check=True)


@pytest.fixture(params=[b"INSERT INTO", COMMIT], ids=["autocommit", "transaction"])
def commit(mq, request):
    """Creates a topic, and returns the statement with which a publish to it commits."""
    mq.subscribe("t", "s")
    if request.param == COMMIT:
        mq.create_topic("t", retain="1d")
    mq.publish("t", "the name is known now")
    return request.param


def test_batched_publications_with_an_unknown_outcome_are_not_retried(
    mq: Any, wire: Wire, commit
) -> None:
    async def publish() -> list[Any]:
        requests = [Publish(topic="t", messages=[mqlite.Publication()]) for _ in range(3)]
        sends = [dispatch_async(mq.core, request) for request in requests]
        return await asyncio.gather(*sends, return_exceptions=True)

    wire.cut = commit
    unknown = asyncio.run(publish())
    assert {type(outcome) for outcome in unknown} == {OutcomeUnknown}
    assert mq.stats("s").total == 4
    ids = {str(outcome).rpartition(" ")[2] for outcome in unknown}
    assert ids == {message.message_id for message in mq.peek("s")[1:]}


def test_a_publish_with_an_unknown_outcome_reports_its_message_ids(
    mq: Any, wire: Wire, commit
) -> None:
    for bodies in (["x"], ["x", "y"]):
        wire.cut = commit
        with pytest.raises(OutcomeUnknown) as unknown:
            mq.publish_batch("t", bodies)
        for id_ in str(unknown.value).partition("message_id: ")[2].split(", "):
            assert mq.get_message("t", id_).deliveries


def test_buffered_publications_are_written_once_after_a_cut_commit(
    mq: Any, wire: Wire, commit, caplog: pytest.LogCaptureFixture
) -> None:
    wire.cut = commit
    for body in ("x", "y", "z"):
        mq.publish("t", body, wait=False)
    mq.core.publish_buffer.flush_and_close()
    assert wire.cut is None
    assert [message.text for message in mq.receive("s", max_messages=9)][1:] == ["x", "y", "z"]
    assert "not published" not in caplog.text


def test_batched_publications_of_threads_are_not_retried(mq: Any, wire: Wire, commit) -> None:
    together = threading.Barrier(32)

    def publish() -> None:
        together.wait()
        with suppress(OutcomeUnknown):
            mq.publish("t", "x")

    wire.cut = commit
    for published in [start(publish) for _ in range(32)]:
        published.result()
    assert wire.cut is None
    assert mq.stats("s").total == 33


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="the system has no such limit")
def test_the_system_gives_up_on_a_server_that_acknowledges_nothing(mq: Any) -> None:
    with mq.transaction() as tx:
        connection = tx.execute("SELECT 1").connection
        with socket.socket(fileno=os.dup(connection.fileno())) as used:
            assert used.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 60_000


@pytest.mark.parametrize("password", ["hunter2%ff", "hunter2\udcff"], ids=["escaped", "raw"])
def test_a_password_that_is_not_utf8_is_refused_without_being_shown(password: str) -> None:
    with pytest.raises(mqlite.InvalidArgument, match="%25") as refused:
        mqlite.open(f"postgresql://app:{password}@127.0.0.1:1/app")
    assert "hunter2" not in repr(refused.value)
