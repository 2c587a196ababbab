"""Detects the commits of other connections, and collects their effects."""

from __future__ import annotations

import logging
import sqlite3
from time import monotonic
from typing import Final

from mqlite.engine.statements import Sql
from mqlite.engine.steps import Effect, Operation, Statement, Steps
from mqlite.stores.effects import decode
from mqlite.stores.sqlite.caller_connections import any_prepared
from mqlite.stores.sqlite.connection import LOG_RESET_WARNING, has_log_reset_bug
from mqlite.stores.sqlite.name_cache import SELECT_VERSION, FileNames

PREPARED: Final = "prepared "
"""Stands before the effects of a transaction on a connection that leaves checkpoints to us."""
CHUNK: Final = 1000

_PREPARED: Final = PREPARED.encode()
_VERSION: Final = "PRAGMA data_version"
_SELECT: Final = Sql.no_lock(
    f"SELECT id, CAST(effects AS BLOB) FROM mqlite_effects ORDER BY id LIMIT {CHUNK}"
)
"""As bytes: text that is no UTF-8 could not be read."""
_DELETE: Final = Sql.write("DELETE FROM mqlite_effects WHERE id <= ?")
_RECENT_S: Final = 1.0


class ForeignCommits:
    """Watches the writer connection's `data_version`, which changes when another connection has
    committed. Used by the holder of the writer's turn."""

    def __init__(
        self, connection: sqlite3.Connection, names: FileNames, logger: logging.Logger
    ) -> None:
        self.seen = 0
        """How often a commit was noticed. The first look counts as one."""
        self.doubted = 0
        """The value of `seen` when the known deadlines were last put in doubt."""
        self.endangered = False
        """Whether a connection has committed that is not known to leave checkpoints to us,
        on a SQLite where that matters."""
        self._execute = connection.cursor().execute
        self._names = names
        self._logger = logger
        self._version = -1
        self._seen_at = float("-inf")
        self._prepared_elsewhere = False

    @property
    def recent(self) -> bool:
        """Whether another connection was seen to commit within the last second."""
        return monotonic() < self._seen_at + _RECENT_S

    def refresh(self) -> bool:
        """Look for commits, and empty the cache of names if it is stale; False if it was."""
        [(version,)] = self._execute(_VERSION).fetchall()
        names = self._names
        if version == self._version and not names.doubtful:
            return True
        names.doubt()
        current = names.confirm(self._execute(SELECT_VERSION).fetchall()[0][0])
        if version != self._version:
            self._seen_at = monotonic() if self.seen else self._seen_at
            self.seen += 1
            self._version = version
        return current

    def collect(self, *, suspicious: bool) -> Operation[int]:
        """Take over a chunk of the effects that callers' transactions have stored; answers how many
        rows that were. `suspicious`: a commit was seen that no other mqlite process can have made."""

        def steps() -> Steps[int]:
            rows = yield Statement(_SELECT)
            if rows:
                yield Statement(_DELETE, (rows[-1][0],))
                prepared = all(text.startswith(_PREPARED) for _, text in rows)
                self._prepared_elsewhere |= prepared
            else:
                prepared = not suspicious or self._prepared_elsewhere or any_prepared()
            if not prepared:
                self._warn()
            for id_, text in rows:
                yield from self._decoded(id_, text.removeprefix(_PREPARED))
            return len(rows)

        return Operation("collect", steps, optimistic=True)

    def _warn(self) -> None:
        if not self.endangered and has_log_reset_bug(sqlite3.sqlite_version_info):
            self.endangered = True
            self._logger.warning(LOG_RESET_WARNING)

    def _decoded(self, id_: int, text: bytes) -> list[Effect]:
        try:
            return decode(text)
        except ValueError:
            self._logger.exception("the effects of foreign commit %d are unreadable", id_)
            return []
