"""Lets the dispatcher's loop wait for its timers and for the sockets of all child processes at the
same time."""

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
    """The loop's wake-up event, which also calls a child's reader whenever its socket is ready.

    Only the loop's thread uses the selector, because changing a selector during a wait is not safe
    on every system.
    """

    def __init__(self) -> None:
        super().__init__()
        self.read_callbacks: dict[ChildHandle, Callable[[ChildHandle], object]] = {}
        """For each child, the function that reads its reports."""
        self.polled_children: set[ChildHandle] = set()
        """The children that have prefetched jobs. They are polled at a short interval, because
        waking up for each report would cost more than the jobs themselves."""
        self._selector = selectors.DefaultSelector()
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_writer.setblocking(False)
        self._selector.register(self._wake_reader, selectors.EVENT_READ)
        self._registered: dict[ChildHandle, selectors.SelectorKey] = {}
        self._needs_update = self._sleeping = False

    def set(self) -> None:
        self._set = True
        if self._sleeping:
            self._sleeping = False
            with suppress(OSError):
                self._wake_writer.send(b"!")

    def clear(self) -> None:
        self._set = False

    def request_update(self) -> None:
        """Updates the selector before the next wait. Call it when `read_callbacks` has changed, or a
        child's `connected` or `unsent_bytes`."""
        self._needs_update = True
        self.set()

    def sleep(self, timeout: float | None) -> None:
        """Waits for a socket, a wake-up or the timeout, and then calls the readers of the ready and
        the polled children."""
        if self._needs_update:
            self._needs_update = False
            self._register()
        children = [*self.polled_children]
        if children and timeout != 0 and not self._set:
            time.sleep(_POLL_INTERVAL_S)
            timeout = 0
        self._sleeping = True
        with suppress(OSError):  # the watchdog may have just closed a socket
            for key, _ in self._selector.select(0 if self._set else timeout):
                if key.data is None:  # the wake-up socket
                    self._wake_reader.recv(4096)
                elif key.data not in children:
                    children.append(key.data)
        self._sleeping = False
        for child in children:
            if (read := self.read_callbacks.get(child)) is not None:
                read(child)

    def _register(self) -> None:
        """Updates the registered sockets. Old ones are removed first, because a new socket may
        reuse a descriptor."""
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
        for each in (self._selector, self._wake_reader, self._wake_writer):
            each.close()
