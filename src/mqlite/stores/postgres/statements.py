"""Renders a statement of the engine for PostgreSQL, with the locks that it declares."""

from __future__ import annotations

from typing import Final

from mqlite.engine.statements import LockMode, Sql
from mqlite.stores.postgres import locks, translation

UNFLUSHED: Final = "set_config('synchronous_commit', 'off', true) = 'off'"
"""An always true condition whose side effect is that the commit does not wait for the disk."""
_LINE: Final = "queue_id || E'\\n' || line"
_LINE_IS_FREE: Final = f"AND (line IS NULL OR {locks.try_engine_lock(_LINE)})"
_ROW_LOCKS: Final[dict[LockMode, str]] = {
    "for_update": " FOR UPDATE",
    "skip_locked": " FOR UPDATE SKIP LOCKED",
    "try_update": " FOR NO KEY UPDATE SKIP LOCKED",
    "keep": " FOR KEY SHARE",
}


def text(sql: Sql, *, single: bool = False) -> str:
    """Returns the translated statement with its row locks; the runner takes the other locks.

    `single` means that the transaction holds only one operation. If the statement takes a lease,
    the commit then does not wait for the disk.
    """
    # Stored functions embed these texts, and must not change with the indentation of the source.
    found = translation.statement(sql.postgres or sql.text).rstrip(" ")
    if sql.lines:
        found = found.replace("ORDER BY", f"{_LINE_IS_FREE} ORDER BY")
    if single and sql.lease:
        found = found.replace("RETURNING", f"AND {UNFLUSHED} RETURNING", 1)
    return found + _ROW_LOCKS.get(sql.lock, "")


def briefly(sql: str) -> str:
    """Adds a lock timeout of 50 ms to the statement."""
    brief = "(SELECT set_config('lock_timeout', '50', true)) = '50ms'"
    return sql.replace("WHERE", f"WHERE {brief} AND", 1)
