"""Detects the commits of other connections, and collects the effects that they have stored.

A transaction on an application's connection writes its effects, such as wake-ups, to the table
`mqlite_effects`. A process that has the database open then publishes them.

With the *WAL-reset bug*, SQLite can lose pages if two connections write and run checkpoints.
"""

from __future__ import annotations

import logging
import sqlite3
from time import monotonic
from typing import Final

from mqlite.engine.statements import Sql
from mqlite.engine.steps import Effect, Operation, OperationSteps, Statement
from mqlite.stores.effects import decode
from mqlite.stores.sqlite.caller_connections import has_configured_connection
from mqlite.stores.sqlite.connection import LOG_RESET_WARNING, has_log_reset_bug
from mqlite.stores.sqlite.name_cache import SELECT_VERSION, SqliteNameCache

PREPARED_CONNECTION_PREFIX: Final = "prepared "
"""Prefixes the stored effects if their connection is *prepared*: it runs no checkpoints of its own,
for example after `mqlite.configure`."""
MAX_EFFECT_ROWS: Final = 1000
"""The most rows of effects that one operation collects."""

_PREPARED_BYTES: Final = PREPARED_CONNECTION_PREFIX.encode()
_DATA_VERSION: Final = "PRAGMA data_version"
_SELECT: Final = Sql.no_lock(
    f"SELECT id, CAST(effects AS BLOB) FROM mqlite_effects ORDER BY id LIMIT {MAX_EFFECT_ROWS}"
)
"""Selects the effects as bytes, because the driver would fail on a row that is not valid UTF-8."""
_DELETE: Final = Sql.write("DELETE FROM mqlite_effects WHERE id <= ?")
_RECENT_S: Final = 1.0


class ExternalCommitWatcher:
    """Watches the writer connection's `data_version`, which changes when another connection has
    committed. Callers must hold the writer lock."""

    def __init__(
        self, connection: sqlite3.Connection, names: SqliteNameCache, logger: logging.Logger
    ) -> None:
        self.detection_count = 0
        """How many checks have found a new commit. The first check always counts."""
        self.detection_count_at_invalidation = 0
        """The value of `detection_count` when the store last discarded its cached due times of maintenance. If
        `detection_count` is higher, a commit may have changed those times."""
        self.has_wal_reset_risk = False
        """Whether this SQLite has the WAL-reset bug, and an unprepared connection may have
        committed."""
        self._execute = connection.cursor().execute
        self._names = names
        self._logger = logger
        self._data_version = -1
        """The `data_version` at the last check, or -1 before the first."""
        self._seen_at = float("-inf")
        self._saw_prepared_connection = False

    @property
    def saw_recent_commit(self) -> bool:
        """Whether another connection was seen to commit within the last second."""
        return monotonic() < self._seen_at + _RECENT_S

    def validate_name_cache(self) -> bool:
        """Checks for commits. Returns True if the cache of queues and topics (`names`) is still
        current. Otherwise clears it and returns False."""
        [(data_version,)] = self._execute(_DATA_VERSION).fetchall()
        names = self._names
        if data_version == self._data_version and not names.needs_verification:
            return True
        # A process that changes a queue or topic also changes the *hint*, a number in shared
        # memory. Record the hint before reading the version, so that no change is missed.
        names.record_hint()
        names_are_current = names.adopt_version(self._execute(SELECT_VERSION).fetchall()[0][0])
        if data_version != self._data_version:
            # The first check only learns the current value, so it is no sign of a recent commit.
            self._seen_at = monotonic() if self.detection_count else self._seen_at
            self.detection_count += 1
            self._data_version = data_version
        return names_are_current

    def collect_effects_operation(self, *, is_application_commit: bool) -> Operation[int]:
        """Returns an operation that deletes a chunk of stored effects, and yields them for
        publishing. Its result is the number of rows.

        It also warns of the WAL-reset bug if the connection that committed may not be prepared.
        `is_application_commit` means that a commit was seen although no other mqlite process has the file
        open, so the commit came from an application's connection.
        """

        def steps() -> OperationSteps[int]:
            rows = yield Statement(_SELECT)
            if rows:
                yield Statement(_DELETE, (rows[-1][0],))
                prepared = all(text.startswith(_PREPARED_BYTES) for _, text in rows)
                self._saw_prepared_connection |= prepared
            else:
                # Without stored effects, we cannot tell which connection committed. Assume that it
                # is prepared if we know of any prepared connection.
                prepared = (
                    not is_application_commit
                    or self._saw_prepared_connection
                    or has_configured_connection()
                )
            if not prepared:
                self._warn_of_reset_bug()
            for id_, text in rows:
                yield from self._decoded(id_, text.removeprefix(_PREPARED_BYTES))
            return len(rows)

        return Operation("collect", steps, try_without_write_lock=True)

    def _warn_of_reset_bug(self) -> None:
        if not self.has_wal_reset_risk and has_log_reset_bug(sqlite3.sqlite_version_info):
            self.has_wal_reset_risk = True
            self._logger.warning(LOG_RESET_WARNING)

    def _decoded(self, id_: int, text: bytes) -> list[Effect]:
        try:
            return decode(text)
        except ValueError:
            self._logger.exception("the effects of foreign commit %d are unreadable", id_)
            return []
