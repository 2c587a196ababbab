"""Keeps an open database usable after a fork, and after gevent's monkey patching.

The connections and threads belong to an `OpenDatabase`, which a handle gets from a `DatabaseHolder`
for each call. The holder replaces the database with a newly opened one in two cases:

- The process is a forked child. A child must not use its parent's connections and threads.
- gevent has patched the standard library. Waiting for a lock that was created before the patching
  would block all greenlets. gevent replaces `threading.Lock`, so the holder detects the patching
  by checking whether `threading.Lock` is still the same object.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
from contextlib import suppress
from typing import Final

from mqlite.embedded.core import OpenDatabase
from mqlite.embedded.open_options import OpenOptions, apply_schema
from mqlite.embedded.publish_buffer import BackgroundPublisher
from mqlite.errors import Closed, MqliteError, Unavailable
from mqlite.runtime import forks
from mqlite.runtime.interrupts import run_uninterrupted
from mqlite.runtime.locks import new_lock
from mqlite.runtime.private_frames import hides_locals
from mqlite.stores.urls import url_object_to_text

_unclosed_holders: Final[set[DatabaseHolder]] = set()
"""Every holder that has not been closed. This is not a `WeakSet`, because a received message
or a running broker may still need the database after the application has dropped its handle."""
_inherited_databases: Final[list[OpenDatabase]] = []
"""In a forked child, the databases that the parent opened. Garbage collection would close the
parent's connections, so this list keeps the databases alive."""


class DatabaseHolder:
    """Holds one `OpenDatabase`. Several handles, such as a sync and an async one, can share it."""

    def __init__(self, path_or_url: str | os.PathLike[str], options: OpenOptions) -> None:
        """Raises the errors of `OpenDatabase.open`."""
        path_or_url = apply_schema(url_object_to_text(path_or_url), options)
        self.options = options
        self._closed = False
        self._reopen_locks: dict[object, threading.Lock] = {}
        """Locks that keep two threads from reopening the database at the same time.

        There is one lock for each pair of process id and `threading.Lock` type. A single lock would
        be unsafe: a child could inherit it while it is held, or it could predate gevent's patching.
        """
        self._lock_type_at_open: object = None
        """`threading.Lock` as it was when the database was opened. `close_until_next_use` sets it
        to None, to force a reopening."""
        self._open(path_or_url)
        self.location = self._database.store.location
        self.reopen_target: str | os.PathLike[str] | None = path_or_url
        """The URL or path to reopen, or None for an in-memory database, which is never reopened."""
        if hasattr(self.location, "path"):
            # For SQLite, use the resolved path, because the working directory may change.
            self.reopen_target = self.location.path
        _unclosed_holders.add(self)

    def _open_database(self, path_or_url: str | os.PathLike[str]) -> OpenDatabase:
        return OpenDatabase.open(path_or_url, self.options)

    @hides_locals
    def _open(self, path_or_url: str | os.PathLike[str]) -> None:
        pid = forks.reset_if_forked_and_get_pid()
        self._database = self._open_database(path_or_url)
        self.clock = self._database.clock
        self._pid_at_open, self._lock_type_at_open = pid, threading.Lock

    @property
    def database(self) -> OpenDatabase:
        """The open database for this process, reopened if necessary."""
        if os.getpid() != self._pid_at_open or threading.Lock is not self._lock_type_at_open:
            self._reopen()
        return self._database

    @property
    def is_closed(self) -> bool:
        return self._closed

    def _reopen(self) -> None:
        pid = forks.reset_if_forked_and_get_pid()
        lock_type = threading.Lock
        if self.reopen_target is None:
            return
        if self._closed:
            raise Closed

        def replace_once() -> None:
            with self._reopen_locks.setdefault((pid, lock_type), new_lock()):
                # Another thread may have reopened the database while this one waited for the lock.
                if pid != self._pid_at_open or lock_type is not self._lock_type_at_open:
                    self._replace_database()

        run_uninterrupted(replace_once)

    def _replace_database(self) -> None:
        """Opens the database again. Closes the old `OpenDatabase`, unless it belongs to the parent
        process."""
        assert self.reopen_target is not None
        if self._pid_at_open != forks.last_seen_pid:  # This process is a forked child.
            _inherited_databases.append(self._database)
        else:
            with suppress(MqliteError):
                self._database.close()
        self._open(self.reopen_target)
        if self._closed:  # `close` was called meanwhile, and did not see the new database.
            self._database.close()

    def close_until_next_use(self) -> None:
        """Closes the database, so that its threads end before gevent patches the standard library.
        The next read of the `database` property reopens the database."""
        if self.reopen_target is not None and self._pid_at_open == forks.last_seen_pid:
            with suppress(MqliteError):
                self._database.close()
                self._lock_type_at_open = None

    def close(self) -> None:
        """Closes the database for good; see `OpenDatabase.close`. A child that has not reopened the
        database leaves its parent's `OpenDatabase` untouched. The first call raises Unavailable if
        buffered messages were lost."""
        if sys.is_finalizing():  # Closing needs threads, and `_at_exit` has flushed the buffer.
            return
        lost = 0
        was_opened_by_this_process = self._pid_at_open == forks.reset_if_forked_and_get_pid()
        # An in-memory database is never reopened, so the inherited one is all that a child has.
        if was_opened_by_this_process or self.reopen_target is None:
            self._database.close()
            if was_opened_by_this_process and not self._closed:
                lost = self._database.publish_buffer.lost_messages
        else:
            _inherited_databases.append(self._database)
        self._closed = True
        _unclosed_holders.discard(self)
        if lost:
            raise Unavailable(
                f"the queue is closed, but {lost} published messages could not be written",
                reason="closing",
            )


def _close_all_until_next_use() -> None:
    for holder in list(_unclosed_holders):
        holder.close_until_next_use()


forks.before_gevent_patch(_close_all_until_next_use)


@atexit.register
def _at_exit() -> None:
    """Writes the messages that `publish(wait=False)` has buffered."""
    # A fork from C code skips Python's fork hooks, so this process may be a child that still has
    # its parent's state. Reset that state now. Otherwise the interpreter's shutdown would close the
    # parent's connections.
    forks.reset_if_forked_and_get_pid()
    BackgroundPublisher.flush_all_at_exit()
