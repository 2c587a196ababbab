"""A child process's connection to the worker's supervisor."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, cast

from mqlite.runtime.locks import new_lock
from mqlite.supervisor import processes, protocol
from mqlite.supervisor.encoding import READ_BYTES, FrameDecoder, encode_frame
from mqlite.supervisor.protocol import ToChild, ToSupervisor

_MAX_READ_BYTES: Final = 4 << 20
_WAIT_FOR_ALL: Final[int] = getattr(socket, "MSG_WAITALL", 0)


class SupervisorLink:
    """The child's end of the socket to the supervisor.

    If the socket closes, the child kills itself, because the supervisor can then no longer renew
    the leases of the child's messages, or store their outcomes.
    """

    def __init__(self) -> None:
        self._socket = socket.socket(fileno=int(os.environ.pop(processes.SOCKET_ENV_VAR)))
        self._socket.set_inheritable(False)
        self._socket.settimeout(None)
        self._pid = os.getpid()
        self._send_lock = new_lock()
        self.incoming_frames = self._read_frames()
        self.launch = cast(protocol.Launch, next(self.incoming_frames))
        """The first frame, which holds the child's settings."""
        # If a job forks, the fork must close the socket, or the supervisor would not see it close
        # when this process ends.
        if sys.platform != "win32":
            os.register_at_fork(after_in_child=lambda: self._socket.close())

    def reopen(self) -> None:
        """Recreates the socket and the lock. Call this after importing the application, which may
        have let gevent replace their classes with cooperative ones."""
        self._socket = socket.socket(fileno=self._socket.detach())
        self._socket.settimeout(None)
        self._send_lock = new_lock()

    @property
    def is_in_forked_process(self) -> bool:
        """Whether this is a process that a job has forked, and not the child itself."""
        return os.getpid() != self._pid

    def send(self, frame: ToSupervisor) -> None:
        """Sends a frame immediately.

        Buffering is not safe: the next job might crash the process, or hold the GIL so that no
        other thread could flush the buffer.
        """
        if self.is_in_forked_process:
            return
        data = encode_frame(frame)
        try:
            with self._send_lock:
                self._socket.sendall(data)
        except OSError:
            processes.kill_own_process_group()

    def _read_frames(self) -> Iterator[ToChild]:
        decoder: FrameDecoder[ToChild] = FrameDecoder(ToChild)
        with suppress(OSError):
            while data := self._receive(decoder.missing_bytes):
                yield from decoder.feed(data)
        processes.kill_own_process_group()

    def _receive(self, missing_bytes: int) -> bytes:
        # After each read, this thread waits for the GIL behind the running jobs. So it reads the
        # rest of a large frame in few calls, however small the socket's buffer is.
        if missing_bytes:
            return self._socket.recv(min(missing_bytes, _MAX_READ_BYTES), _WAIT_FOR_ALL)
        return self._socket.recv(READ_BYTES)
