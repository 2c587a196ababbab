"""Wake-ups and checkpoints after writes on a caller's connection, in a process that need not have
the queue open."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Final

from mqlite.runtime.interrupts import Elsewhere
from mqlite.stores.sqlite.caller_connections import Caller
from mqlite.stores.sqlite.connection import open_second, patiently
from mqlite.stores.sqlite.fork_safety import no_fork
from mqlite.stores.sqlite.location import SqliteLocation, log_of
from mqlite.stores.sqlite.maintenance.checkpoints import CHECKPOINT_BYTES, has_reached
from mqlite.stores.sqlite.processes.wakeups import announce_outbox

_UNATTENDED_BYTES: Final = 3 * CHECKPOINT_BYTES
_EVERY_S: Final = 0.05
_MOST_FILES: Final = 16

_look_at: Final[dict[Path, float]] = {}
"""For the files whose checkpoints callers leave to us, when to look at the log again."""


def wrote(caller: Caller) -> None:
    """Have receivers look for the commit of a send."""
    announce_outbox(caller.file)
    attend_to(caller.file)
    bound_logs()


def attend_to(database: Path) -> None:
    """Include the file in `bound_logs`."""
    if database not in _look_at:
        if len(_look_at) >= _MOST_FILES:
            _look_at.pop(next(iter(_look_at.copy())), None)
        _look_at[database] = 0


def bound_logs() -> None:
    """Checkpoint the write-ahead logs that have grown because no process with threads runs."""
    now = monotonic()
    for database, at in _look_at.copy().items():
        if now >= at:
            _look_at[database] = now + _EVERY_S
            if has_reached(log_of(database), _UNATTENDED_BYTES):
                # In a thread that ends with it: it needs the write lock, which the caller may have.
                _look_at[database] = now + 1
                Elsewhere(partial(_checkpoint, database)).start()


def _checkpoint(database: Path) -> None:
    location = SqliteLocation(database)
    with (
        no_fork(),
        suppress(sqlite3.Error),
        closing(open_second(location)) as first,
        closing(open_second(location)) as second,
    ):
        first.execute("PRAGMA busy_timeout = 1")  # a longer one backs off, and misses the gaps
        patiently(lambda: first.execute("BEGIN IMMEDIATE"))  # see `Housekeeper` for why
        second.execute("PRAGMA wal_checkpoint(PASSIVE)")
        _look_at[database] = monotonic() + _EVERY_S
