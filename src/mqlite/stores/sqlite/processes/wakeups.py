"""Wake-ups between processes.

A *channel* is what a receiver or other waiter waits on, such as a queue's id. Channels are hashed
into *buckets*. Shared memory (the `SharedMemoryState`) has one flag for each bucket and *slot*, which is a
process's number.

A process that waits on a channel *arms* its flag. After a commit, the writer marks the armed flags
as *rung*, and sends each of those processes a datagram without blocking. So no system call is
needed while no process waits, and a suspended process gets only one datagram per bucket. If a
datagram is lost, the process still finds the flag at its next check.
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
from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.stores.sqlite.companion_files import companion_path, copy_permissions, remove_companion
from mqlite.stores.sqlite.inode import FileIdentity, file_identity
from mqlite.stores.sqlite.processes.board import (
    LEASE_HOLDER_FLAGS_START,
    MAX_PROCESS_SLOTS,
    OTHER_PROCESS_JOINED,
    STATE_FILE_SUFFIX,
    WAKEUP_ADDRESSES_START,
    WAKEUP_FLAGS_OFFSET,
    WAKEUP_FLAGS_PER_PROCESS,
    SharedMemoryState,
)
from mqlite.stores.sqlite.processes.registry import socket_suffix

OUTBOX_BUCKET: Final = 0
"""The bucket that announces an application's transaction that is about to commit."""
BUCKET_BY_DUE_KIND: Final = {kind: bucket for bucket, kind in enumerate(DUE_KINDS, 1)}
"""The buckets that announce maintenance work that will soon be due, by kind."""

_FIXED_BUCKETS: Final = 1 + len(BUCKET_BY_DUE_KIND)
"""The number of buckets with a fixed meaning. Channels share the remaining ones."""
_IDLE, _ARMED, _RUNG = range(3)
_FIND_ARMED: Final = bytes([_ARMED])
_UNIX_ADDRESS: Final = -1
"""The address that stands for a Unix socket next to the database. A positive address is a UDP port
on the loopback interface, and 0 means that the process has no socket."""
_LOOPBACK: Final = "127.0.0.1"
_MAX_BELLS: Final = 16


def bucket_of(channel: int) -> int:
    return _FIXED_BUCKETS + channel % (WAKEUP_FLAGS_PER_PROCESS - _FIXED_BUCKETS)


class WakeupSender:
    """Sends wake-ups to other processes. `own_slot` is this process's slot, or -1 if it has none. That
    slot is skipped, except for the `OUTBOX_BUCKET` bucket."""

    def __init__(self, database: Path, board: SharedMemoryState) -> None:
        self.own_slot = -1
        self._database = database
        self._board = board
        self._sockets: dict[int, _socket.socket] = {}

    def wake_channel(self, channel: int) -> None:
        """Rings the channel's bucket, unless no other process has opened the file."""
        if self._board.numbers[OTHER_PROCESS_JOINED]:
            self.wake_bucket(bucket_of(channel))

    def wake_bucket(self, bucket: int) -> None:
        """Marks the bucket's armed flags as rung, and wakes their processes."""
        memory, start = self._board.memory, WAKEUP_FLAGS_OFFSET + bucket * MAX_PROCESS_SLOTS
        offset = memory.find(_FIND_ARMED, start, start + MAX_PROCESS_SLOTS)
        while offset >= 0:
            if offset - start != self.own_slot or bucket == OUTBOX_BUCKET:
                memory[offset] = _RUNG
                self.wake_process(offset - start)
            offset = memory.find(_FIND_ARMED, offset + 1, start + MAX_PROCESS_SLOTS)

    def wake_process(self, slot: int) -> None:
        """Sends a datagram to the process in this slot."""
        address = self._board.numbers[WAKEUP_ADDRESSES_START + slot]
        try:
            if sys.platform != "win32" and address == _UNIX_ADDRESS:
                path = f"{self._database}{socket_suffix(slot)}"
                self._socket(_socket.AF_UNIX).sendto(b"!", path)
            elif 0 < address < 2**16:
                self._socket(_socket.AF_INET).sendto(b"!", (_LOOPBACK, address))
        except OSError as error:  # the process has ended or is busy
            # Re-raise only a signal handler's error, which is recognized by having no `errno`.
            # Python's error for a path that is too long has none either, so exclude it.
            if not error.args or "too long" not in str(error):
                reraise_if_interrupt(error)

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


class WakeupListener:
    """Receives one slot's wake-ups. There are none before `listen`, or for a slot of `MAX_PROCESS_SLOTS` or
    more."""

    def __init__(self, database: Path, board: SharedMemoryState) -> None:
        self.slot = MAX_PROCESS_SLOTS
        self._database = database
        self._board = board
        self._socket: _socket.socket | None = None
        self._socket_path: Path | None = None

    @property
    def is_listening(self) -> bool:
        return self.slot < MAX_PROCESS_SLOTS and self._board.attached

    @property
    def socket_file_exists(self) -> bool:
        """Whether the socket file still exists."""
        return self._socket_path is None or self._socket_path.exists()

    def listen(self, slot: int) -> None:
        self.close()
        self.slot = slot
        if slot < MAX_PROCESS_SLOTS:
            self._board.numbers[WAKEUP_ADDRESSES_START + slot] = (
                self._bind_unix() or self._bind_loopback()
            )
            for bucket in range(WAKEUP_FLAGS_PER_PROCESS):
                # Arm the fixed buckets (True is `_ARMED`), and make the others `_IDLE`.
                self._board.memory[WAKEUP_FLAGS_OFFSET + bucket * MAX_PROCESS_SLOTS + slot] = (
                    bucket < _FIXED_BUCKETS
                )

    def _bind_unix(self) -> int:
        suffix = socket_suffix(self.slot)
        path = companion_path(self._database, suffix)
        remove_companion(self._database, suffix)
        if not hasattr(_socket, "AF_UNIX") or not self._bind(_socket.AF_UNIX, str(path)):
            return 0  # the path is too long, or the file system has no sockets
        copy_permissions(self._database, path)
        self._socket_path = path
        return _UNIX_ADDRESS

    def _bind_loopback(self) -> int:
        sock = self._bind(_socket.AF_INET, (_LOOPBACK, 0))
        return 0 if sock is None else int(sock.getsockname()[1])

    def _bind(self, family: int, address: str | tuple[str, int]) -> _socket.socket | None:
        # Only listeners import `socket`. Unlike `_socket`, it lets gevent run during a wait.
        import socket

        with suppress(OSError):
            sock = socket.socket(family, socket.SOCK_DGRAM)
            try:
                sock.bind(address)
                self._socket = sock
            except OSError:
                sock.close()
        return self._socket

    def arm(self, channel: int) -> None:
        """Requests a wake-up at the next commit that concerns this channel."""
        if self.slot < MAX_PROCESS_SLOTS:
            memory, offset = (
                self._board.memory,
                WAKEUP_FLAGS_OFFSET + bucket_of(channel) * MAX_PROCESS_SLOTS + self.slot,
            )
            if memory[offset] == _IDLE:
                memory[offset] = _ARMED

    def is_only_waiter(self, channel: int) -> bool:
        """Whether no other process waits on this channel's bucket. A dead process leaves its flags
        set, so only processes with a `LEASE_HOLDER_FLAGS_START` entry count, which is cleared after their death."""
        start = WAKEUP_FLAGS_OFFSET + bucket_of(channel) * MAX_PROCESS_SLOTS
        flags, numbers = (
            self._board.memory[start : start + MAX_PROCESS_SLOTS].rstrip(b"\0"),
            self._board.numbers,
        )
        return not any(
            flag and slot != self.slot and numbers[LEASE_HOLDER_FLAGS_START + slot]
            for slot, flag in enumerate(flags)
        )

    def wait(self, seconds: float) -> None:
        """Waits for the next datagram, for at most `seconds`."""
        if self._socket is None:
            time.sleep(seconds)
            return
        with suppress(OSError):
            self._socket.settimeout(seconds)
            self._socket.recv(1)

    def take_signaled_buckets(self) -> list[int]:
        """Returns and resets the buckets that have rung. A channel's bucket must then be armed
        again."""
        if self.slot >= MAX_PROCESS_SLOTS:
            return []
        memory = self._board.memory
        # This slot's flag in every bucket.
        flags = memory[WAKEUP_FLAGS_OFFSET + self.slot :: MAX_PROCESS_SLOTS]
        rung, bucket = [], flags.find(_RUNG)
        while bucket >= 0:
            memory[WAKEUP_FLAGS_OFFSET + bucket * MAX_PROCESS_SLOTS + self.slot] = (
                _ARMED if bucket < _FIXED_BUCKETS else _IDLE
            )
            rung.append(bucket)
            bucket = flags.find(_RUNG, bucket + 1)
        return rung

    def close(self, *, tidy: bool = False) -> None:
        """Closes the socket. `tidy` also removes the slot's address and socket file, which is safe
        only while this process still holds the slot."""
        if self._socket is not None:
            self._socket.close()
            if tidy:
                self._board.numbers[WAKEUP_ADDRESSES_START + self.slot] = 0
                remove_companion(self._database, socket_suffix(self.slot))
        self._socket = self._socket_path = None


_bells: Final[dict[Path, tuple[FileIdentity, WakeupSender]]] = {}
"""A `WakeupSender` for each database that applications send to, with the identity of its shared memory's
file."""


def announce_outbox(database: Path) -> None:
    """Notifies any processes that have the file open that an application is about to commit."""
    try:
        state = file_identity(companion_path(database, STATE_FILE_SUFFIX))
    except OSError as error:
        reraise_if_interrupt(error)
        return
    if sys.platform == "win32":  # a mapped file cannot be deleted there, so nothing is cached
        board = SharedMemoryState()
        if board.attach(database):
            with closing(WakeupSender(database, board)) as bell:
                bell.wake_bucket(OUTBOX_BUCKET)
        return
    cached = _bells.get(database)
    if cached is None or cached[0] != state:
        board = SharedMemoryState()
        if not board.attach(database):
            return
        if cached is not None or len(_bells) >= _MAX_BELLS:
            _close_bells()
        cached = _bells.setdefault(database, (state, WakeupSender(database, board)))
    cached[1].wake_bucket(OUTBOX_BUCKET)


@atexit.register
def _close_bells() -> None:
    with suppress(KeyError):
        while True:
            _bells.popitem()[1][1].close()
