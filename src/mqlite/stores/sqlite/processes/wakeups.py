"""Wakes other processes that wait for a commit, for example a receiver that waits for messages.

The processes share a table of flags in memory. The table has a row for each bucket and a column for
each slot.

A wake-up takes three steps:

1. The waiting process sets its flag in the channel's bucket to `_ARMED`.
2. Another process commits a change for the channel. That process changes each armed flag in the
   bucket to `_SIGNALED`, and sends a one-byte datagram to the socket of the flag's owner.
3. The datagram wakes the waiting process, which reads its flags to find the signaled buckets.

Because of the flags, a commit sends datagrams only to processes that are waiting. A signaled flag
is no longer armed, so further commits do not flood a slow process with datagrams. If a datagram is
lost, the waiting process still finds the signaled flag the next time that it reads its flags.
"""

from __future__ import annotations

import _socket
import atexit
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, NamedTuple

from mqlite.engine.effects import DUE_KINDS
from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.stores.sqlite.companion_files import companion_path, copy_permissions, remove_companion
from mqlite.stores.sqlite.inode import FileIdentity, file_identity
from mqlite.stores.sqlite.processes.registry import socket_suffix
from mqlite.stores.sqlite.processes.shared_memory import (
    LEASE_HOLDER_FLAGS_START,
    MAX_PROCESS_SLOTS,
    OTHER_PROCESS_JOINED,
    SHARED_MEMORY_BYTES,
    STATE_FILE_SUFFIX,
    WAKEUP_ADDRESSES_START,
    WAKEUP_FLAGS_OFFSET,
    WAKEUP_FLAGS_PER_PROCESS,
    SharedMemoryState,
)

OUTBOX_BUCKET: Final = 0
"""Each outbox send signals this bucket, to announce that a commit will probably follow."""
BUCKET_BY_DUE_KIND: Final = {kind: bucket for bucket, kind in enumerate(DUE_KINDS, start=1)}
"""The bucket for each kind of timed maintenance work, such as ending expired leases. A bucket is
signaled when work of its kind will soon be due.
"""
_FIXED_BUCKET_COUNT: Final = 1 + len(BUCKET_BY_DUE_KIND)
"""How many buckets are reserved for the outbox and for maintenance. Every process that receives
wake-ups keeps its flags in these buckets armed. Channels are hashed into the remaining buckets."""

_IDLE, _ARMED, _SIGNALED = range(3)
_ARMED_BYTE: Final = bytes([_ARMED])
_ROW_OFFSETS: Final = tuple(range(WAKEUP_FLAGS_OFFSET, SHARED_MEMORY_BYTES, MAX_PROCESS_SLOTS))
"""Where each bucket's flags start in shared memory. A flag is at `_ROW_OFFSETS[bucket] + slot`."""

# Each listening process stores the address of its socket in shared memory, as an integer. The
# integer is `_NO_ADDRESS`, `_UNIX_ADDRESS`, or the number of a UDP port on `_LOOPBACK`.
_NO_ADDRESS: Final = 0
_UNIX_ADDRESS: Final = -1
"""Means that the process listens on a Unix socket, whose file is next to the database."""
_LOOPBACK: Final = "127.0.0.1"

_MAX_CACHED_SENDERS: Final = 16


def bucket_of(channel: int) -> int:
    return _FIXED_BUCKET_COUNT + channel % (WAKEUP_FLAGS_PER_PROCESS - _FIXED_BUCKET_COUNT)


class WakeupSender:
    def __init__(self, database: Path, shared_state: SharedMemoryState) -> None:
        self.own_slot: int | None = None
        """This process's slot, if it has one."""
        self._database = database
        self._shared_state = shared_state
        self._sockets_by_family: dict[int, _socket.socket] = {}

    def wake_channel(self, channel: int) -> None:
        """Wakes the other processes that wait on this channel."""
        if self._shared_state.numbers[OTHER_PROCESS_JOINED]:  # else this is the only process
            self.wake_bucket(bucket_of(channel))

    def wake_bucket(self, bucket: int) -> None:
        """Signals the bucket's armed flags, and wakes the processes that own those flags.

        This process is skipped, because it knows of its own commits. `OUTBOX_BUCKET` is the
        exception: there the application commits, so even this process must watch for the commit.
        """
        memory = self._shared_state.memory
        row_start = _ROW_OFFSETS[bucket]
        row_end = row_start + MAX_PROCESS_SLOTS
        offset = memory.find(_ARMED_BYTE, row_start, row_end)
        while offset >= 0:
            slot = offset - row_start
            if slot != self.own_slot or bucket == OUTBOX_BUCKET:
                memory[offset] = _SIGNALED
                self.wake_process(slot)
            offset = memory.find(_ARMED_BYTE, offset + 1, row_end)

    def wake_process(self, slot: int) -> None:
        """Sends a datagram to the process in this slot."""
        address = self._shared_state.numbers[WAKEUP_ADDRESSES_START + slot]
        try:
            if sys.platform != "win32" and address == _UNIX_ADDRESS:
                path = f"{self._database}{socket_suffix(slot)}"
                self._get_socket(_socket.AF_UNIX).sendto(b"!", path)
            elif 0 < address < 2**16:
                self._get_socket(_socket.AF_INET).sendto(b"!", (_LOOPBACK, address))
        except OSError as error:
            # A failed send is harmless: the other process has ended, or will find its flag later.
            # But an OSError can also come from a signal handler of the application, and must then
            # be re-raised. `reraise_if_interrupt` recognizes such an error by its missing `errno`.
            # Python's "path too long" error has no `errno` either, but is only a failed send.
            path_is_too_long = error.args and "too long" in str(error)
            if not path_is_too_long:
                reraise_if_interrupt(error)

    def _get_socket(self, family: int) -> _socket.socket:
        if family not in self._sockets_by_family:
            sock = _socket.socket(family, _socket.SOCK_DGRAM)
            sock.setblocking(False)
            # Another thread may have stored a socket in the meantime. If so, use that socket.
            if self._sockets_by_family.setdefault(family, sock) is not sock:
                sock.close()
        return self._sockets_by_family[family]

    def close(self) -> None:
        while self._sockets_by_family:
            self._sockets_by_family.popitem()[1].close()


class WakeupListener:
    def __init__(self, database: Path, shared_state: SharedMemoryState) -> None:
        self.slot = MAX_PROCESS_SLOTS
        """This process's slot, which `listen` sets. A value of `MAX_PROCESS_SLOTS` or more means
        that the process has no column in the table of flags, and so receives no wake-ups."""
        self._database = database
        self._shared_state = shared_state
        self._socket: _socket.socket | None = None
        self._socket_path: Path | None = None

    @property
    def is_listening(self) -> bool:
        return self.slot < MAX_PROCESS_SLOTS and self._shared_state.attached

    @property
    def socket_file_was_deleted(self) -> bool:
        return self._socket_path is not None and not self._socket_path.exists()

    def listen(self, slot: int) -> None:
        """Opens a socket, publishes its address, and resets the slot's flags."""
        self.close()
        self.slot = slot
        if slot < MAX_PROCESS_SLOTS:
            self._shared_state.numbers[WAKEUP_ADDRESSES_START + slot] = (
                self._bind_unix() or self._bind_loopback()
            )
            for bucket, row_start in enumerate(_ROW_OFFSETS):
                flag = _ARMED if bucket < _FIXED_BUCKET_COUNT else _IDLE
                self._shared_state.memory[row_start + slot] = flag

    def _bind_unix(self) -> int:
        suffix = socket_suffix(self.slot)
        path = companion_path(self._database, suffix)
        remove_companion(self._database, suffix)
        if not hasattr(_socket, "AF_UNIX") or not self._bind(_socket.AF_UNIX, str(path)):
            return _NO_ADDRESS  # the path is too long, or the file system has no sockets
        copy_permissions(self._database, path)
        self._socket_path = path
        return _UNIX_ADDRESS

    def _bind_loopback(self) -> int:
        sock = self._bind(_socket.AF_INET, (_LOOPBACK, 0))
        return _NO_ADDRESS if sock is None else int(sock.getsockname()[1])

    def _bind(self, family: int, address: str | tuple[str, int]) -> _socket.socket | None:
        # The rest of this module uses the low-level `_socket`, which is faster to import. A
        # listener needs `socket`, which gevent patches so that other greenlets run during a wait.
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
            memory = self._shared_state.memory
            offset = _ROW_OFFSETS[bucket_of(channel)] + self.slot
            if memory[offset] == _IDLE:
                memory[offset] = _ARMED

    def is_only_waiter(self, channel: int) -> bool:
        """Whether no other process waits on this channel's bucket.

        A dead process leaves its wake-up flags set. To ignore those, this method also requires the
        process's entry at `LEASE_HOLDER_FLAGS_START`. A process sets that entry before it receives
        messages, and the surviving processes clear the entry when they notice its death.
        """
        row_start = _ROW_OFFSETS[bucket_of(channel)]
        flags = self._shared_state.memory[row_start : row_start + MAX_PROCESS_SLOTS].rstrip(b"\0")
        numbers = self._shared_state.numbers
        return not any(
            flag != _IDLE and slot != self.slot and numbers[LEASE_HOLDER_FLAGS_START + slot]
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
        """Returns the signaled buckets, and resets their flags. The caller must `arm` a channel
        again to get its next wake-up."""
        if self.slot >= MAX_PROCESS_SLOTS:
            return []
        memory = self._shared_state.memory
        own_flags = memory[WAKEUP_FLAGS_OFFSET + self.slot :: MAX_PROCESS_SLOTS]  # one per bucket
        signaled = []
        bucket = own_flags.find(_SIGNALED)
        while bucket >= 0:
            flag = _ARMED if bucket < _FIXED_BUCKET_COUNT else _IDLE
            memory[_ROW_OFFSETS[bucket] + self.slot] = flag
            signaled.append(bucket)
            bucket = own_flags.find(_SIGNALED, bucket + 1)
        return signaled

    def close(self, *, remove_address: bool = False) -> None:
        """Closes the socket. With `remove_address`, also removes the slot's address and socket
        file. Set `remove_address` only while this process still owns the slot."""
        if self._socket is not None:
            self._socket.close()
            if remove_address:
                self._shared_state.numbers[WAKEUP_ADDRESSES_START + self.slot] = _NO_ADDRESS
                remove_companion(self._database, socket_suffix(self.slot))
        self._socket = self._socket_path = None


class _CachedSender(NamedTuple):
    state_file_id: FileIdentity
    """Identifies the file behind the shared memory. If that file is replaced, `sender` is stale."""
    sender: WakeupSender


_outbox_senders: Final[dict[Path, _CachedSender]] = {}
"""The senders that `announce_outbox` keeps for reuse, by the path of the database."""


def announce_outbox(database: Path) -> None:
    """Signals `OUTBOX_BUCKET`, because the application has sent messages in its own open
    transaction. This works even if mqlite has not opened the database in the calling process."""
    try:
        state_file_id = file_identity(companion_path(database, STATE_FILE_SUFFIX))
    except OSError as error:
        reraise_if_interrupt(error)
        return
    if sys.platform == "win32":
        # A cached sender would keep the shared memory's file mapped, and Windows cannot delete a
        # mapped file. So use a temporary sender.
        shared_state = SharedMemoryState()
        if shared_state.attach(database):
            with closing(WakeupSender(database, shared_state)) as sender:
                sender.wake_bucket(OUTBOX_BUCKET)
        return
    cached = _outbox_senders.get(database)
    if cached is None or cached.state_file_id != state_file_id:
        shared_state = SharedMemoryState()
        if not shared_state.attach(database):
            return
        if cached is not None or len(_outbox_senders) >= _MAX_CACHED_SENDERS:
            _close_outbox_senders()
        cached = _outbox_senders.setdefault(
            database, _CachedSender(state_file_id, WakeupSender(database, shared_state))
        )
    cached.sender.wake_bucket(OUTBOX_BUCKET)


@atexit.register
def _close_outbox_senders() -> None:
    with suppress(KeyError):  # `popitem` raises it once the cache is empty
        while True:
            _outbox_senders.popitem()[1].sender.close()
