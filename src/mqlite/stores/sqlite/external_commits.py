"""Detects that another connection has committed to the SQLite file, and reacts to the commit.

The store (mqlite's database layer) needs to know about such a commit for two reasons:

- The commit may have changed a queue or topic. The store's *name cache*, which holds the queues and
  topics by name, is then outdated.
- The commit may contain messages that the application sent in its own transaction. A send has
  *effects*, such as waking the receivers, which must wait for the commit. But mqlite is not told
  when the application commits. So the send saves its effects as a row of `mqlite_effects`. This
  module later collects the committed rows, and the store carries out the effects.

This module also warns of the *WAL-reset bug* in some SQLite versions. The bug can lose data if two
connections both write and run checkpoints, which copy the write-ahead log (WAL) into the database
file. An application's connection is safe if it *delegates* checkpoints, that is, leaves them to
mqlite. Each row of effects shows whether its connection does so.
"""

from __future__ import annotations

import logging
import sqlite3
from time import monotonic
from typing import Final

from mqlite.engine.effects import Effect
from mqlite.engine.statements import Sql
from mqlite.engine.steps import Operation, OperationSteps, Row, Statement
from mqlite.stores.effects import decode
from mqlite.stores.sqlite.connection import LOG_RESET_WARNING, has_log_reset_bug
from mqlite.stores.sqlite.connection_state import has_configured_connection
from mqlite.stores.sqlite.name_cache import SELECT_VERSION, SqliteNameCache

DELEGATES_CHECKPOINTS_PREFIX: Final = "prepared "
"""A connection that delegates checkpoints starts each of its rows in `mqlite_effects` with this
text. The application makes a connection delegate by passing it to `mqlite.configure`."""
MAX_EFFECT_ROWS: Final = 1000
"""The most rows of effects that one operation collects."""

_PREFIX_BYTES: Final = DELEGATES_CHECKPOINTS_PREFIX.encode()
_READ_DATA_VERSION: Final = "PRAGMA data_version"
_SELECT_EFFECTS: Final = Sql.no_lock(
    f"SELECT id, CAST(effects AS BLOB) FROM mqlite_effects ORDER BY id LIMIT {MAX_EFFECT_ROWS}"
)
"""Selects the effects as bytes, because `sqlite3` would fail on a row that is not valid UTF-8."""
_DELETE_EFFECTS: Final = Sql.write("DELETE FROM mqlite_effects WHERE id <= ?")
_RECENT_COMMIT_S: Final = 1.0
"""For how many seconds a commit counts as recent."""


class ExternalCommitWatcher:
    """Watches SQLite's `data_version`, which changes when another connection has committed.

    It uses the store's writer connection, so callers must hold the lock on that connection.
    """

    def __init__(
        self, connection: sqlite3.Connection, name_cache: SqliteNameCache, logger: logging.Logger
    ) -> None:
        self.detection_count = 0
        """How many calls of `validate_name_cache` have found a new commit. The first call always
        counts."""
        self.detections_applied_to_due_times = 0
        """How many of those detections the store has reacted to, by resetting its maintenance
        schedule (its *due times*). `WakeupRelay` updates this number.

        While it is behind `detection_count`, the schedule may lack work that another connection has
        added, such as a message that will expire.
        """
        self.has_wal_reset_risk = False
        """Whether this watcher has logged the warning about the WAL-reset bug."""
        self._execute = connection.cursor().execute
        self._name_cache = name_cache
        self._logger = logger
        self._data_version = -1
        """The `data_version` at the last check, or -1 before the first."""
        self._last_commit_seen_at = float("-inf")
        self._saw_delegating_connection = False

    @property
    def saw_recent_commit(self) -> bool:
        """Whether another connection was seen to commit within the last second."""
        return monotonic() < self._last_commit_seen_at + _RECENT_COMMIT_S

    def validate_name_cache(self) -> bool:
        """Checks for a new commit by another connection, and clears the name cache if it is
        outdated. Returns True if the cache was still current."""
        [(data_version,)] = self._execute(_READ_DATA_VERSION).fetchall()
        has_new_commit = data_version != self._data_version
        if not has_new_commit and not self._name_cache.may_be_stale:
            return True
        cache_is_current = self._compare_catalog_versions()
        if has_new_commit:
            if self.detection_count:  # the first check only learns the current value
                self._last_commit_seen_at = monotonic()
            self.detection_count += 1
            self._data_version = data_version
        return cache_is_current

    def _compare_catalog_versions(self) -> bool:
        """Returns whether the name cache matches the database. If not, clears the cache.

        A process that changes a queue or topic writes a new *catalog version* to the database, and
        then to shared memory. This method reads the two in the opposite order, so that a change
        between the reads is not missed.
        """
        self._name_cache.record_shared_version()
        [(catalog_version,)] = self._execute(SELECT_VERSION).fetchall()
        return self._name_cache.adopt_version(catalog_version)

    def collect_effects_operation(self, *, is_application_commit: bool) -> Operation[int]:
        """Returns a database operation that collects up to `MAX_EFFECT_ROWS` rows of effects.

        The operation deletes the rows, and yields their effects for the store to carry out. Its
        result is the number of rows.

        Pass `is_application_commit=True` if a commit was detected although no other mqlite process
        has the file open. That commit must have come from an application's connection. The flag
        affects only the warning about the WAL-reset bug.
        """

        def steps() -> OperationSteps[int]:
            rows = yield Statement(_SELECT_EFFECTS)
            if rows:
                last_id, _ = rows[-1]
                yield Statement(_DELETE_EFFECTS, (last_id,))
                self._warn_unless_senders_delegate(rows)
            elif is_application_commit:
                self._warn_unless_any_connection_delegates()
            for row_id, text in rows:
                yield from self._decode_or_log(row_id, text.removeprefix(_PREFIX_BYTES))
            return len(rows)

        return Operation("collect", steps, try_without_write_lock=True)

    def _warn_unless_senders_delegate(self, effect_rows: list[Row]) -> None:
        """Warns if any of the rows came from a connection that does not delegate checkpoints."""
        if all(text.startswith(_PREFIX_BYTES) for _, text in effect_rows):
            self._saw_delegating_connection = True
        else:
            self._warn_once_of_wal_reset_bug()

    def _warn_unless_any_connection_delegates(self) -> None:
        """Handles an application's commit that left no row of effects. Nothing shows whether its
        connection delegates checkpoints, so assume that it does if any connection is known to."""
        if not (self._saw_delegating_connection or has_configured_connection()):
            self._warn_once_of_wal_reset_bug()

    def _warn_once_of_wal_reset_bug(self) -> None:
        if not self.has_wal_reset_risk and has_log_reset_bug(sqlite3.sqlite_version_info):
            self.has_wal_reset_risk = True
            self._logger.warning(LOG_RESET_WARNING)

    def _decode_or_log(self, row_id: int, text: bytes) -> list[Effect]:
        try:
            return decode(text)
        except ValueError:
            self._logger.exception("the effects of foreign commit %d are unreadable", row_id)
            return []
