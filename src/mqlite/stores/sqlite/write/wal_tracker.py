"""Counts commits, to tell whether SQLite's write-ahead log (WAL) needs a checkpoint.

The `Committer` records its commits here, and the `Checkpointer` records its checkpoints.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Final

from mqlite.stores.sqlite.external_commits import ExternalCommitWatcher

BYTES_PER_WRITE_UNIT: Final = 64 * 1024
"""The WAL's growth is estimated in *write units*. An operation counts as one unit, plus one for
each multiple of this size."""
_WRITE_UNITS_PER_SIZE_CHECK: Final = 64


class WalTracker:
    """What one process knows about the commits in the WAL."""

    def __init__(
        self, connection: sqlite3.Connection, external_commits: ExternalCommitWatcher
    ) -> None:
        self.commit_count_at_checkpoint = 0
        """The value of `commit_count` when a checkpoint last copied the whole WAL into the database
        file. While the two are equal, there is nothing to copy."""
        self.is_syncing = False
        """Whether a thread is syncing the WAL to disk, which might block a commit."""
        self.on_size_check_due: Callable[[], None] = lambda: None
        """Called after a commit when so much was written that the WAL's size should be checked."""
        self.own_commit_count = 0
        """The number of commits on the writer connection that have changed rows."""
        self._connection = connection
        self._external_commits = external_commits
        self._total_changes_at_last_commit = 0
        self._write_units_since_size_check = 0

    @property
    def commit_count(self) -> int:
        """`own_commit_count`, plus one for each time that others' commits were detected."""
        # `detection_count` also counts the very first check, which is not a commit.
        return self.own_commit_count + max(self._external_commits.detection_count - 1, 0)

    def assume_uncopied_commits(self) -> None:
        """Makes the WAL count as needing a checkpoint, until the next complete one."""
        self.commit_count_at_checkpoint = -1

    def record_commit(self, write_units: int) -> None:
        """Counts a commit on the writer connection."""
        total_changes = self._connection.total_changes
        if total_changes != self._total_changes_at_last_commit:
            self._total_changes_at_last_commit = total_changes
            self.own_commit_count += 1
        self._write_units_since_size_check += write_units
        if self._write_units_since_size_check >= _WRITE_UNITS_PER_SIZE_CHECK:
            self._write_units_since_size_check = 0
            self.on_size_check_due()
