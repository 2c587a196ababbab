"""Wake-ups between processes.

The board has a flag for each slot and bucket of channels. A process that waits on a channel arms its
flag. After a commit the writer rings the armed flags, and sends each of those processes an empty
datagram, without waiting. So a send costs no system call while nobody waits for it, a suspended
process gets one datagram, and a lost datagram only delays the look at the flags.
"""

from __future__ import annotations

import _socket
import atexit
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from mqlite.engine.steps import DUE_KINDS
from mqlite.runtime.interrupts import pass_over
from mqlite.stores.sqlite.companion_files import companion_of, copy_permissions, remove
from mqlite.stores.sqlite.inode import Identity, identity
from mqlite.stores.sqlite.processes.board import (
    ADDRESSES,
    BUCKETS,
    FLAGS,
    HOLDING,
    JOINED,
    SLOTS,
    STATE,
    Board,
)
from mqlite.stores.sqlite.processes.registry import socket_suffix

OUTBOX: Final = 0
"""The bucket that says: a caller's transaction is about to commit."""
DUE: Final = {kind: bucket for bucket, kind in enumerate(DUE_KINDS, 1)}
"""The buckets that say: work of this kind falls due soon."""

_FIXED: Final = 1 + len(DUE)
_IDLE, _ARMED, _RUNG = range(3)
_FIND_ARMED: Final = bytes([_ARMED])
_UNIX: Final = -1
"""As an address: a socket next to the database. Positive ones are UDP ports on `_LOOPBACK`."""
_LOOPBACK: Final = "127.0.0.1"
_MOST_BELLS: Final = 16


def bucket_of(channel: int) -> int:
    return _FIXED + channel % (BUCKETS - _FIXED)


class Bell:
    """Wakes processes. `own` is a slot that needs no wake-ups from here."""

    def __init__(self, database: Path, board: Board) -> None:
        self.own = -1
        self._database = database
        self._board = board
        self._sockets: dict[int, _socket.socket] = {}

    def ring_channel(self, channel: int) -> None:
        if self._board.numbers[JOINED]:
            self.ring(bucket_of(channel))

    def ring(self, bucket: int) -> None:
        memory, start = self._board.memory, FLAGS + bucket * SLOTS
        at = memory.find(_FIND_ARMED, start, start + SLOTS)
        while at >= 0:
            if at - start != self.own or bucket == OUTBOX:
                memory[at] = _RUNG
                self.poke(at - start)
            at = memory.find(_FIND_ARMED, at + 1, start + SLOTS)

    def poke(self, slot: int) -> None:
        address = self._board.numbers[ADDRESSES + slot]
        try:
            if sys.platform != "win32" and address == _UNIX:
                path = f"{self._database}{socket_suffix(slot)}"
                self._socket(_socket.AF_UNIX).sendto(b"!", path)
            elif 0 < address < 2**16:
                self._socket(_socket.AF_INET).sendto(b"!", (_LOOPBACK, address))
        except OSError as error:  # it has ended, or is busy; else it finds the flag by itself
            if not error.args or "too long" not in str(error):
                pass_over(error)

    def _socket(self, family: int) -> _socket.socket:
        if family not in self._sockets:
            sock = _socket.socket(family, _socket.SOCK_DGRAM)
            sock.setblocking(False)
            if self._sockets.setdefault(family, sock) is not sock:
                sock.close()
        return self._sockets[family]

    def close(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()


class Listener:
    """Receives the wake-ups of one slot. Before `listen`, and in too high a slot, there are none."""

    def __init__(self, database: Path, board: Board) -> None:
        self.slot = SLOTS
        self._database = database
        self._board = board
        self._socket: _socket.socket | None = None
        self._bound: Path | None = None

    @property
    def hears(self) -> bool:
        return self.slot < SLOTS and self._board.attached

    @property
    def in_place(self) -> bool:
        """Whether nobody has deleted its socket."""
        return self._bound is None or self._bound.exists()

    def listen(self, slot: int) -> None:
        self.close()
        self.slot = slot
        if slot < SLOTS:
            self._board.numbers[ADDRESSES + slot] = self._bind_unix() or self._bind_loopback()
            for bucket in range(BUCKETS):
                self._board.memory[FLAGS + bucket * SLOTS + slot] = bucket < _FIXED

    def _bind_unix(self) -> int:
        suffix = socket_suffix(self.slot)
        path = companion_of(self._database, suffix)
        remove(self._database, suffix)
        if not hasattr(_socket, "AF_UNIX") or not self._bind(_socket.AF_UNIX, str(path)):
            return 0  # the path is too long, or the file system has no sockets
        copy_permissions(self._database, path)
        self._bound = path
        return _UNIX

    def _bind_loopback(self) -> int:
        sock = self._bind(_socket.AF_INET, (_LOOPBACK, 0))
        return 0 if sock is None else int(sock.getsockname()[1])

    def _bind(self, family: int, address: str | tuple[str, int]) -> _socket.socket | None:
        import socket  # here, as producers need none; its class waits cooperatively under gevent

        with suppress(OSError):
            sock = socket.socket(family, socket.SOCK_DGRAM)
            try:
                sock.bind(address)
                self._socket = sock
            except OSError:
                sock.close()
        return self._socket

    def arm(self, channel: int) -> None:
        """Have commits that concern this channel ring."""
        if self.slot < SLOTS:
            memory, at = self._board.memory, FLAGS + bucket_of(channel) * SLOTS + self.slot
            if memory[at] == _IDLE:
                memory[at] = _ARMED

    def waits_alone(self, channel: int) -> bool:
        """Whether no other living process waits on this channel."""
        start = FLAGS + bucket_of(channel) * SLOTS
        flags, numbers = (
            self._board.memory[start : start + SLOTS].rstrip(b"\0"),
            self._board.numbers,
        )
        return not any(
            flag and slot != self.slot and numbers[HOLDING + slot]
            for slot, flag in enumerate(flags)
        )

    def wait(self, seconds: float) -> None:
        """Return at the next datagram, or after so long."""
        if self._socket is None:
            time.sleep(seconds)
            return
        with suppress(OSError):
            self._socket.settimeout(seconds)
            self._socket.recv(1)

    def take_rung(self) -> list[int]:
        """The buckets that have rung. Those of channels must be armed again."""
        if self.slot >= SLOTS:
            return []
        memory = self._board.memory
        flags = memory[FLAGS + self.slot :: SLOTS]
        rung, bucket = [], flags.find(_RUNG)
        while bucket >= 0:
            memory[FLAGS + bucket * SLOTS + self.slot] = _ARMED if bucket < _FIXED else _IDLE
            rung.append(bucket)
            bucket = flags.find(_RUNG, bucket + 1)
        return rung

    def close(self, *, tidy: bool = False) -> None:
        """With `tidy`, which needs the slot's lock, also withdraw the address."""
        if self._socket is not None:
            self._socket.close()
            if tidy:
                self._board.numbers[ADDRESSES + self.slot] = 0
                remove(self._database, socket_suffix(self.slot))
        self._socket = self._bound = None


_bells: Final[dict[Path, tuple[Identity, Bell]]] = {}


def announce_outbox(database: Path) -> None:
    """Tell the processes that have a file open, if any, that a caller's transaction will commit."""
    try:
        state = identity(companion_of(database, STATE))
    except OSError as error:
        pass_over(error)
        return
    if sys.platform == "win32":  # a mapped file cannot be deleted there, so nothing is cached
        board = Board()
        if board.attach(database):
            with closing(Bell(database, board)) as bell:
                bell.ring(OUTBOX)
        return
    known = _bells.get(database)
    if known is None or known[0] != state:
        board = Board()
        if not board.attach(database):
            return
        if known is not None or len(_bells) >= _MOST_BELLS:
            _close_bells()
        known = _bells.setdefault(database, (state, Bell(database, board)))
    known[1].ring(OUTBOX)


@atexit.register
def _close_bells() -> None:
    with suppress(KeyError):
        while True:
            _bells.popitem()[1][1].close()
