"""A relay before PostgreSQL that can go silent. Like a proxy whose client has died, it then passes
nothing on and closes nothing, and its own machine still acknowledges the server's packets. It can
also end or refuse a connection with an error of its own, as a pooler does, or lose a commit's response."""

from __future__ import annotations

import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Literal
from urllib.parse import urlencode

from mqlite.stores.postgres.connections import connect
from mqlite.stores.postgres.location import parse_location
from support.patience import start

Loss = Literal["request", "end of request", "response"]
_SYNC = b"S\0\0\0\4"
_READY = b"Z\0\0\0\5I"


def _message(kind: bytes, fields: str) -> bytes:
    return kind + (len(fields.encode()) + 4).to_bytes(4) + fields.encode()


class Relay:
    def __init__(self, url: str) -> None:
        location = parse_location(url)
        with connect(location) as connection:
            self._server = connection.info.host, connection.info.port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        # Without TLS, the relay can read the requests.
        place = {"host": "127.0.0.1", "port": self.port, "sslmode": "disable"}
        self.url = "postgresql:///?" + urlencode(
            location.parameters | place | {"schema": location.schema}
        )
        self.accepted = 0
        self.carries_new = True
        self.refuses_new = False
        self.login_errors: list[str] = []
        """The next logins get these errors, one each."""
        self.has_lost_commit = False
        self.request_delay_s = 0.0
        self.went_silent = threading.Event()
        self._sockets: list[socket.socket] = []
        self._silent_up_to = 0
        self._is_fatal: Callable[[bytes], bool] = lambda _: False
        self._loss: Loss = "request"
        self._for_good = False
        self._error = b""
        self._announcement = b""
        self._lost_text = b""
        self._refuses_after_loss = False
        self._clients: list[socket.socket] = []
        start(self._accept)

    def __enter__(self) -> Relay:
        return self

    def __exit__(self, *_: object) -> None:
        for each in [self._listener, *self._sockets]:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def go_silent(self, *, for_good: bool = False) -> None:
        """Silences the open connections, and with `for_good` also the later ones."""
        self.carries_new = not for_good
        self._silent_up_to = self.accepted
        self.went_silent.set()

    def go_silent_at(
        self, is_fatal: Callable[[bytes], bool], loss: Loss, *, for_good: bool = False
    ) -> None:
        """Goes silent at the first request for which `is_fatal` returns true."""
        self._loss, self._for_good, self._is_fatal = loss, for_good, is_fatal

    def disconnect_at(
        self, is_fatal: Callable[[bytes], bool], code: str, severity: str = "FATAL"
    ) -> None:
        """Drops the first request for which `is_fatal` returns true, responds with an error that has
        the SQLSTATE `code`, and closes the connection."""
        self._error = _message(b"E", f"S{severity}\0C{code}\0Mthe relay has lost its server\0\0")
        self._is_fatal = is_fatal

    def lose_commit_of(self, text: str, *, then_refuse: bool = False) -> None:
        """Closes the first connection that reads `text`, when its transaction has ended. With
        `then_refuse`, an outage follows until `refuses_new` is reset."""
        self._lost_text, self._refuses_after_loss = text.encode(), then_refuse

    def disconnect_clients(self) -> None:
        """Closes the open connections. The server notices only when it next uses them."""
        for client in [*self._clients]:
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    @property
    def awaits_disconnect(self) -> bool:
        return bool(self._error)

    def announce(self, name: str, value: str) -> None:
        """Reports a setting of the server to each new connection."""
        self._announcement = _message(b"S", f"{name}\0{value}\0")

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                self._sockets.append(client := self._listener.accept()[0])
                self.accepted += 1
                self._clients.append(client)
                if self.refuses_new:
                    client.shutdown(socket.SHUT_RDWR)
                elif self.login_errors:
                    client.recv(65536)
                    client.sendall(
                        _message(b"E", f"SFATAL\0CXX000\0M{self.login_errors.pop(0)}\0\0")
                    )
                    client.shutdown(socket.SHUT_RDWR)
                elif self.carries_new:
                    start(self._pump, client, self._connect(), self.accepted)

    def _connect(self) -> socket.socket:
        host, port = self._server
        is_local = host.startswith("/")
        self._sockets.append(
            server := socket.socket(socket.AF_UNIX if is_local else socket.AF_INET)
        )
        server.connect(f"{host}/.s.PGSQL.{port}" if is_local else self._server)
        return server

    def _pump(self, client: socket.socket, server: socket.socket, number: int) -> None:
        announcement, has_read_lost_text = self._announcement, False
        poll = select.poll()
        poll.register(client, select.POLLIN)
        poll.register(server, select.POLLIN)
        while True:
            is_request = poll.poll()[0][0] == client.fileno()
            source, target = (client, server) if is_request else (server, client)
            if number <= self._silent_up_to:
                return
            if not (data := source.recv(65536)):
                return target.shutdown(socket.SHUT_RDWR)
            if is_request and self._is_fatal(data):
                self._is_fatal = lambda _: False
                if self._error:
                    error, self._error = self._error, b""
                    client.sendall(error)
                    client.shutdown(socket.SHUT_RDWR)
                    return server.shutdown(socket.SHUT_RDWR)
                if self._loss != "request":
                    server.sendall(data if self._loss == "response" else data.removesuffix(_SYNC))
                return self.go_silent(for_good=self._for_good)
            if (text := self._lost_text) and not is_request:
                has_read_lost_text |= text in data or text.hex().encode() in data
                if has_read_lost_text and data.endswith(_READY):
                    self._lost_text, self.has_lost_commit = b"", True
                    if self._refuses_after_loss:
                        self.refuses_new = True
                        return self.disconnect_clients()
                    return client.shutdown(socket.SHUT_RDWR)
            if announcement and not is_request and data.endswith(_READY):
                data, announcement = data.removesuffix(_READY) + announcement + _READY, b""
            if is_request and self.request_delay_s:
                time.sleep(self.request_delay_s)
            target.sendall(data)
