"""Lets one thread wait for its timers and for all child processes at the same time.

One thread of the supervisor runs the *dispatcher's loop*, which receives messages and stores their
outcomes. That thread must wake up when a timer is due, and also when a child has sent a report.
"""

from __future__ import annotations

import selectors
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from mqlite.receiver.dispatcher.timers import ThreadWakeupEvent
from mqlite.supervisor.children import ChildHandle

_POLL_INTERVAL_S: Final = 0.001


class ChildSelector(ThreadWakeupEvent):
    """The event on which the dispatcher's loop sleeps. Any thread can end the sleep by calling
    `set`. Data from a child also ends the sleep, and `sleep` reads that data before it returns."""

    def __init__(self) -> None:
        super().__init__()
        self.read_callbacks: dict[ChildHandle, Callable[[ChildHandle], object]] = {}
        """For each child, the function that reads what it has sent."""
        self.polled_children: set[ChildHandle] = set()
        """The children that have more jobs than they can run concurrently. The loop reads their
        reports at a short interval, because waking up after each short job would cost more than the
        job itself."""
        self._selector = selectors.DefaultSelector()
        self._wakeup_read_socket, self._wakeup_write_socket = socket.socketpair()
        self._wakeup_write_socket.setblocking(False)
        self._selector.register(self._wakeup_read_socket, selectors.EVENT_READ)
        self._registered: dict[ChildHandle, selectors.SelectorKey] = {}
        self._needs_update = False
        self._sleeping = False
        """Whether the loop's thread is in `select`, so that `set` must wake it through a socket."""

    def set(self) -> None:
        self._is_set = True
        if self._sleeping:
            self._sleeping = False
            with suppress(OSError):
                self._wakeup_write_socket.send(b"!")

    def clear(self) -> None:
        self._is_set = False

    def request_update(self) -> None:
        """Has the loop's thread update the selector before its next wait. Changing a selector
        during a wait is not safe on every system.

        Call this after changing `read_callbacks`, or a child's `connected` or `unsent_bytes`.
        """
        self._needs_update = True
        self.set()

    def sleep(self, timeout: float | None) -> None:
        """Waits for a socket, a wake-up or the timeout, and then calls the read callbacks of the
        ready and the polled children."""
        if self._needs_update:
            self._needs_update = False
            self._update_registrations()
        children_to_read = [*self.polled_children]
        if children_to_read and timeout != 0 and not self._is_set:
            # Some children are polled, and the loop has nothing else to do now. Sleep without
            # watching the sockets, so that reports accumulate. The `select` then does not wait.
            time.sleep(_POLL_INTERVAL_S)
            timeout = 0
        self._sleeping = True
        with suppress(OSError):  # another thread may have just closed a socket
            for key, events in self._selector.select(0 if self._is_set else timeout):
                if events & selectors.EVENT_WRITE:
                    # The socket may have been registered during another thread's send, which left
                    # nothing unsent. It would then end every later wait immediately.
                    self._needs_update = True
                if key.data is None:  # the wake-up socket
                    self._wakeup_read_socket.recv(4096)
                elif key.data not in children_to_read:
                    children_to_read.append(key.data)
        self._sleeping = False
        for child in children_to_read:
            if (read := self.read_callbacks.get(child)) is not None:
                read(child)

    def _update_registrations(self) -> None:
        """Makes the selector watch each connected child's socket: for reading, and also for writing
        if bytes are waiting to be sent.

        Outdated sockets are unregistered first, because a new socket may reuse a descriptor.
        """
        events_by_child = {
            child: selectors.EVENT_READ | (selectors.EVENT_WRITE if child.unsent_bytes else 0)
            for child in [*self.read_callbacks]
            if child.connected
        }
        for child, key in [*self._registered.items()]:
            if key.events != events_by_child.get(child):
                self._selector.unregister(self._registered.pop(child).fd)
        for child in events_by_child.keys() - self._registered.keys():
            with suppress(OSError, ValueError):  # its socket is closed
                descriptor = child.process.socket.fileno()
                self._registered[child] = self._selector.register(
                    descriptor, events_by_child[child], child
                )

    def close(self) -> None:
        for resource in (self._selector, self._wakeup_read_socket, self._wakeup_write_socket):
            resource.close()
