"""The signal with which background threads wake Celery's consumer."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress


class Doorbell:
    """Wakes the consumer's thread or event loop."""

    def __init__(self) -> None:
        self._rung = threading.Event()
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        """The reading and the writing end of a socket pair, once an event loop needs one."""

    def ring(self) -> None:
        if self._rung.is_set():
            return
        self._rung.set()
        if (sockets := self._sockets) is not None:
            with suppress(OSError):  # the socket is full or closed
                sockets[1].send(b"!")

    def clear(self) -> None:
        """Resets the doorbell. Check for work after this call, so that no ring is missed."""
        if self._sockets is not None:
            with suppress(OSError):
                self._sockets[0].recv(4096)
        self._rung.clear()

    def wait(self, timeout: float | None) -> None:
        """Blocks until the doorbell has been rung, or for `timeout` seconds."""
        self._rung.wait(timeout)

    def wakeup_socket(self) -> socket.socket:
        """Returns a socket for an event loop, which becomes readable after `ring`."""
        if self._sockets is None:
            sockets = socket.socketpair()
            for each in sockets:
                each.setblocking(False)
            self._sockets = sockets
        return self._sockets[0]

    def close(self) -> None:
        sockets, self._sockets = self._sockets or (), None
        for each in sockets:
            each.close()
