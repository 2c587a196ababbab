"""Where the owner of a database file listens, and who it is.

Beside the file lies `<name>.owner`, which only its user can read. It holds a secret, whose first half
a peer says, and whose second half the owner answers: so neither talks to a stranger, and who has
connected has found an owner that lives. It listens on `<name>.sock`, or, where there can be no such
socket, on a port of the loopback interface.
"""

from __future__ import annotations

import atexit
import os
import secrets
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from mqlite.interrupts import pass_over

LOOPBACK: Final = "127.0.0.1"
HALF: Final = 32
"""So long are greeting and reply."""
_KNOCK: Final = b"\0\0\0\0"
"""A frame with nothing in it, which gets no answer."""
_DIAL_S: Final = 0.1
"""The kernel takes a connection at once, unless too many wait."""
_MOST_KNOCKING: Final = 16
_knocking: Final[dict[Path, socket.socket]] = {}
"""Connections that are kept for the next time."""


class Owner(msgspec.Struct, frozen=True):
    """The process that has a file open. `port` is 0 where it listens on a socket beside the file; `alone`,
    where it does not listen."""

    pid: int
    program: str
    since_ms: int
    secret: str
    port: int = 0
    alone: bool = False
    kernel: str = ""
    database: bytes = b""

    def __repr__(self) -> str:
        return f"<Owner {self}>"

    def __str__(self) -> str:
        since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self.since_ms / 1000))
        return f"process {self.pid} ({self.program}), since {since}"

    def greeting(self) -> bytes:
        """What a peer says first."""
        return self.secret[:HALF].encode()

    def reply(self) -> bytes:
        """What the owner answers."""
        return self.secret[HALF:].encode()

    def check(self, reply: bytes) -> None:
        """Raises OSError unless this is its reply."""
        if not secrets.compare_digest(reply, self.reply()):
            raise ConnectionRefusedError("it has ended, or another program answers in its place")


def owner_of(database: Path) -> Owner | None:
    """Who has the file open, or had it open last and was killed; None where nobody says so."""
    try:
        return msgspec.json.decode(owner_file(database).read_bytes(), type=Owner)
    except msgspec.DecodeError:
        return None
    except OSError as error:
        pass_over(error)
        return None


def dial(database: Path) -> tuple[socket.socket, Owner]:
    """A connection to the owner, who has been greeted and not answered yet. Raises OSError."""
    owner = owner_of(database)
    if owner is None:
        raise ConnectionRefusedError("no process has left its address beside the file")
    if owner.alone:
        raise ConnectionRefusedError("it has opened the file with share=False, or with a clock")
    if owner.port and owner.database != os.fsencode(database):  # copied with its directory
        raise ConnectionRefusedError("it has opened a file by another path")
    if owner.port:
        sock, place = socket.socket(socket.AF_INET), (LOOPBACK, owner.port)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    else:
        sock, place = socket.socket(socket.AF_UNIX), str(socket_of(database))  # type: ignore[assignment]
    try:
        sock.settimeout(_DIAL_S)
        sock.connect(place)
        sock.sendall(owner.greeting())
    except BaseException:
        sock.close()
        raise
    return sock, owner


def connect(database: Path, seconds: float) -> socket.socket:
    """A connection to the owner, who has answered within so many seconds. Raises OSError."""
    sock, owner = dial(database)
    try:
        sock.settimeout(seconds)
        owner.check(sock.recv(HALF))
    except BaseException:
        sock.close()
        raise
    return sock


def knock(database: Path) -> None:
    """Tell the owner of a file, if there is one, that somebody else has committed to it, or soon will.
    Waits for nothing: the owner looks now and then, too."""
    with suppress(OSError):
        sock = _knocking.pop(database, None)
        if sock is None or not _has_knocked(sock):
            sock, _ = dial(database)
            sock.setblocking(False)
            if not _has_knocked(sock):
                return
        if len(_knocking) >= _MOST_KNOCKING or _knocking.setdefault(database, sock) is not sock:
            sock.close()


@atexit.register
def _end_knocking() -> None:
    while _knocking:
        _knocking.popitem()[1].close()


def _has_knocked(sock: socket.socket) -> bool:
    try:
        sock.send(_KNOCK)
    except BlockingIOError:  # the owner has not heard the last ones yet
        return True
    except OSError:  # the owner has ended
        sock.close()
        return False
    return True


def owner_file(database: Path) -> Path:
    return database.with_name(database.name + ".owner")


def socket_of(database: Path) -> Path:
    return database.with_name(database.name + ".sock")
