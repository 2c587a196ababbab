"""An open database that reopens itself in a forked child, and after gevent's monkey patching.

A child must not use its parent's connections and threads. After gevent has patched, locks that were
created earlier would block all greenlets. gevent replaces `threading.Lock`, so a change of that
attribute reveals the patching.

`forks.reset_if_forked_and_get_pid()` resets mqlite's global state after a fork or patch, and returns the process
id. `forks.last_seen_pid` is the id as of the last such call.
"""

from __future__ import annotations

import atexit
import os
import threading
from contextlib import suppress
from typing import Final

from mqlite.embedded.core import OpenDatabase, OpenOptions
from mqlite.embedded.publish_buffer import BackgroundPublisher
from mqlite.errors import Closed, MqliteError
from mqlite.runtime import forks
from mqlite.runtime.interrupts import run_uninterrupted
from mqlite.runtime.locks import new_lock
from mqlite.stores.urls import url_object_to_text

_open_databases: Final[set[SharedCore]] = set()
"""All databases that are not closed. The references are strong, because messages and brokers may
outlive a handle."""
_inherited_cores: Final[list[OpenDatabase]] = []
"""The cores inherited from the parent process. This list keeps them from being garbage collected,
because a child must not close its parent's resources."""


class SharedCore:
    """Holds the `OpenDatabase` that handles share, and replaces it when this process can no longer use
    it."""

    def __init__(self, database: str | os.PathLike[str], options: OpenOptions) -> None:
        """Raises the errors of `OpenDatabase.open`."""
        database = url_object_to_text(database)
        self.options = options
        self._closed = False
        self._reopen_locks: dict[object, threading.Lock] = {}
        """The locks that let only one thread reopen the database, one for each pair of process id
        and `threading.Lock`. A single lock would not do: a child could inherit it in a locked
        state, or it could predate gevent's patching."""
        self._lock_factory: object = None
        """`threading.Lock` as it was when the database was opened, or None after `close_until_next_use`."""
        self._open(database)
        self.location = self._core.store.location
        # What to reopen: a server's URL, or a file's resolved path, because the working directory
        # may change. It is None for an in-memory database, which cannot be reopened.
        self.reopen_target: str | os.PathLike[str] | None = getattr(self.location, "path", database)
        _open_databases.add(self)

    def _open(self, database: str | os.PathLike[str]) -> None:
        pid = forks.reset_if_forked_and_get_pid()
        self._core = OpenDatabase.open(database, self.options)
        self.clock = self._core.clock
        self._pid, self._lock_factory = pid, threading.Lock

    @property
    def core(self) -> OpenDatabase:
        """The open database for this process, reopened if necessary."""
        if os.getpid() != self._pid or threading.Lock is not self._lock_factory:
            self._reopen()
        return self._core

    def _reopen(self) -> None:
        environment = forks.reset_if_forked_and_get_pid(), threading.Lock
        if self.reopen_target is None:
            return
        if self._closed:
            raise Closed
        with self._reopen_locks.setdefault(environment, new_lock()):
            # Another thread may have reopened the database while this one waited for the lock.
            if environment != (self._pid, self._lock_factory):
                run_uninterrupted(self._replace_core)

    def _replace_core(self) -> None:
        """Opens a new `OpenDatabase`. The old one is closed, unless it belongs to the parent process."""
        assert self.reopen_target is not None
        if self._pid != forks.last_seen_pid:
            _inherited_cores.append(self._core)
        else:
            with suppress(MqliteError):
                self._core.close()
        self._open(self.reopen_target)

    def close_until_next_use(self) -> None:
        """Closes the database, so that its threads end before gevent patches. The next use of
        `core` reopens the database."""
        if self.reopen_target is not None and self._pid == forks.last_seen_pid:
            with suppress(MqliteError):
                self._core.close()
                self._lock_factory = None  # This never matches, so `core` will reopen.

    def close(self) -> None:
        """Closes the database for good; see `OpenDatabase.close`. A child that has not reopened the
        database leaves its parent's `OpenDatabase` untouched."""
        # An in-memory database is never reopened, so even a child calls the original `OpenDatabase`.
        if self._pid == forks.reset_if_forked_and_get_pid() or self.reopen_target is None:
            self._core.close()
        else:
            _inherited_cores.append(self._core)
        self._closed = True
        _open_databases.discard(self)


def _suspend_all() -> None:
    for opened in list(_open_databases):
        opened.close_until_next_use()


forks.before_gevent_patch(_suspend_all)


@atexit.register
def _at_exit() -> None:
    """Writes the messages that `publish(wait=False)` has buffered."""
    # This may be a child that never used mqlite, forked without Python's hooks. Reset its state
    # now, or the interpreter's shutdown would close the parent's connections unsafely.
    forks.reset_if_forked_and_get_pid()
    BackgroundPublisher.flush_all_at_exit()
