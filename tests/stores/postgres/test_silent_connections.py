"""A call on a silent connection times out, but one that the server is working on does not."""

import select
import socket
import threading
from contextlib import ExitStack, suppress
from urllib.parse import urlencode

import psycopg
import pytest

import mqlite
import postgres
from mqlite.stores.postgres import silence
from mqlite.stores.postgres.connections import connect
from mqlite.stores.postgres.location import parse_location
from patience import PATIENCE_S, eventually, start
from pooler import pooler

pytestmark = pytest.mark.realtime


class Proxy:
    """After `drop`, the connections so far stay open on both sides and carry nothing."""

    def __init__(self, url):
        self._dropped, self._sockets = 0, []
        self._listener = socket.create_server(("127.0.0.1", 0))
        location = parse_location(url)
        with connect(location) as connection:
            self._server = connection.info.host, connection.info.port
        place = {"host": "127.0.0.1", "port": self._listener.getsockname()[1]}
        self.url = "postgresql:///?" + urlencode(
            location.parameters | place | {"schema": location.schema}
        )
        self.carries_new = True
        threading.Thread(target=self._accept, daemon=True).start()

    def drop(self):
        self._dropped = len(self._sockets)

    def _accept(self):
        with suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                self._sockets.append(client)
                if self.carries_new:
                    self._sockets.append(server := self._connect())
                    start(self._pump, client, server, len(self._sockets))

    def _connect(self):
        host, port = self._server
        if not host.startswith("/"):
            return socket.create_connection(self._server)
        server = socket.socket(socket.AF_UNIX)
        server.connect(f"{host}/.s.PGSQL.{port}")
        return server

    def _pump(self, client, server, number):
        while True:
            for each in select.select([client, server], [], [])[0]:
                if number <= self._dropped:
                    return
                other = server if each is client else client
                if not (data := each.recv(65536)):
                    return other.shutdown(socket.SHUT_RDWR)
                other.sendall(data)

    def close(self):
        for each in [self._listener, *self._sockets]:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()


@pytest.fixture
def proxy(monkeypatch):
    monkeypatch.setattr(silence, "SILENCE_BEFORE_CHECK_S", 1.0)
    proxy = Proxy(postgres.fresh_schema())
    yield proxy
    proxy.close()


def test_a_producer_goes_on_after_its_connections_have_gone_silent(proxy):
    with mqlite.open(proxy.url) as mq:
        mq.create_queue("q")
        proxy.drop()

        def enqueue():
            with suppress(mqlite.OutcomeUnknown, mqlite.Unavailable):
                return mq.enqueue("q", json=1, id="a")

        eventually(lambda: start(enqueue).result())
        assert mq.stats("q").total == 1


def test_the_locks_of_a_silent_transaction_are_freed(proxy):
    location = parse_location(proxy.url)
    with ExitStack() as stack:
        silent = stack.enter_context(connect(location))
        silent.execute("BEGIN; SELECT pg_advisory_xact_lock(3917)")
        proxy.drop()
        with pytest.raises(psycopg.OperationalError, match="not running the statement"):
            start(silent.execute, "SELECT 1").result()
        assert silent.closed
        other = stack.enter_context(connect(location))
        other.execute(f"SET lock_timeout = {PATIENCE_S * 1000:.0f}")
        other.execute("SELECT pg_advisory_xact_lock(3917)")


def test_a_call_ends_if_new_connections_are_silent_too(proxy):
    with connect(parse_location(proxy.url)) as silent:
        proxy.carries_new = False
        proxy.drop()
        with pytest.raises(psycopg.OperationalError, match="accepts no new connection"):
            start(silent.execute, "SELECT 1").result()


def test_a_long_statement_and_a_pause_in_a_transaction_are_not_cut_off(proxy):
    with mqlite.open(proxy.url) as mq, connect(parse_location(proxy.url)) as other:
        mq.create_queue("q")
        with mq.transaction() as transaction:
            transaction.send("q", "kept")
            assert other.execute("SELECT 7 FROM pg_sleep(3)").fetchall() == [(7,)]
        assert mq.stats("q").total == 1


def test_a_long_statement_behind_a_pooler_is_not_cut_off(monkeypatch):
    monkeypatch.setattr(silence, "SILENCE_BEFORE_CHECK_S", 1.0)
    with pooler() as url, connect(parse_location(f"{url}schema=public")) as connection:
        assert connection.execute("SELECT 7 FROM pg_sleep(3)").fetchall() == [(7,)]
