"""Warns if an application's connection could trigger SQLite's *WAL-reset bug*.

Some SQLite versions can lose data if two connections both write and run checkpoints. So the
application should pass each of its own connections to `mqlite.configure`. Such a *configured*
connection leaves checkpoints to mqlite.
"""

from __future__ import annotations

import logging
import sqlite3
from typing import Final

from mqlite.stores.sqlite.connection_state import has_configured_connection

WAL_RESET_WARNING: Final = (
    f"another connection writes to this file, and SQLite {sqlite3.sqlite_version} has "
    "the WAL-reset bug (fixed in 3.51.3, 3.50.7 and 3.44.6): prepare every other "
    "connection with mqlite.configure(); ignore this if all are prepared. For Litestream, which "
    "cannot be prepared, see docs/operations.md"
)


def has_wal_reset_bug(version: tuple[int, int, int]) -> bool:
    """Whether this SQLite version has the WAL-reset bug: it can lose pages when two connections
    write and checkpoint."""
    has_backported_fix = (3, 44, 6) <= version < (3, 45, 0) or (3, 50, 7) <= version < (3, 51, 0)
    return version < (3, 51, 3) and not has_backported_fix


class WalResetBugMonitor:
    """Warns once, if SQLite has the bug and an unconfigured connection seems to write."""

    def __init__(self, logger: logging.Logger) -> None:
        self.has_warned = False
        self._logger = logger
        self._saw_configured_connection = False

    def on_application_sends(self, *, all_configured: bool) -> None:
        """Call this when the application has sent messages on its own connections.
        `all_configured` says whether all of those connections were configured."""
        if all_configured:
            self._saw_configured_connection = True
        else:
            self._warn_once()

    def on_application_commit_without_sends(self) -> None:
        """Call this when the application has committed only its own SQL. mqlite cannot see whether
        that connection is configured, and assumes so if it knows of any configured connection."""
        if not (self._saw_configured_connection or has_configured_connection()):
            self._warn_once()

    def _warn_once(self) -> None:
        if not self.has_warned and has_wal_reset_bug(sqlite3.sqlite_version_info):
            self.has_warned = True
            self._logger.warning(WAL_RESET_WARNING)
