"""An open queue that reopens itself in a forked child, and after gevent's monkey patching."""

from __future__ import annotations

import atexit
import os
import threading
from contextlib import suppress
from typing import Final

from mqlite.embedded.core import Core, OpenOptions
from mqlite.embedded.publish_buffer import BackgroundPublisher
from mqlite.errors import Closed, MqliteError
from mqlite.runtime import forks
from mqlite.runtime.interrupts import run_uninterrupted
from mqlite.stores.urls import url_text

_all: Final[set[Opened]] = set()
"""All queues that are not closed. The references are strong, because messages and brokers may
outlive a handle."""
_inherited: Final[list[Core]] = []
"""Queues inherited from the parent process. They are never freed, because a child must not close
its parent's resources."""


class Opened:
    """Holds the `Core` that handles share, and replaces it when this process can no longer use
    it."""

    def __init__(self, database: str | os.PathLike[str], options: OpenOptions) -> None:
        """Raises the errors of `Core.open`."""
        database = url_text(database)
        self.options = options
        self._closed = False
        self._reopening: dict[object, threading.Lock] = {}
        self._locks: object = None
        self._open(database)
        self.location = self._core.store.location
        # Reopening uses the resolved path, because the working directory may change. It is None for
        # an in-memory queue, which cannot be reopened.
        self.database: str | os.PathLike[str] | None = getattr(self.location, "path", database)
        _all.add(self)

    def _open(self, database: str | os.PathLike[str]) -> None:
        pid = forks.check()
        self._core = Core.open(database, self.options)
        self.clock = self._core.clock
        self._pid, self._locks = pid, threading.Lock

    @property
    def core(self) -> Core:
        """The queue for this process, reopened if necessary."""
        # gevent replaces `threading.Lock` when it patches, and locks created before that would
        # block all greenlets.
        if os.getpid() != self._pid or threading.Lock is not self._locks:
            self._reopen()
        return self._core

    def _reopen(self) -> None:
        here = forks.check(), threading.Lock
        if self.database is None:
            return
        if self._closed:
            raise Closed
        with self._reopening.setdefault(here, threading.Lock()):
            if here != (self._pid, self._locks):
                run_uninterrupted(self._replace)

    def _replace(self) -> None:
        assert self.database is not None
        if self._pid != forks.pid:
            _inherited.append(self._core)
        else:
            with suppress(MqliteError):
                self._core.close()
        self._open(self.database)

    def suspend(self) -> None:
        """Closes the queue to end its threads. The next call reopens it."""
        if self.database is not None and self._pid == forks.pid:
            with suppress(MqliteError):
                self._core.close()
                self._locks = None

    def close(self) -> None:
        """See `Core.close`."""
        if self._pid == forks.check() or self.database is None:
            self._core.close()
        else:
            _inherited.append(self._core)
        self._closed = True
        _all.discard(self)


def _suspend_all() -> None:
    for opened in list(_all):
        opened.suspend()


forks.before_patch(_suspend_all)


@atexit.register
def _at_exit() -> None:
    # Handle an unnoticed fork, or the interpreter would close the parent's connections unsafely.
    forks.check()
    BackgroundPublisher.finish_all()
