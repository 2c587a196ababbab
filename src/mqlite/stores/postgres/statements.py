"""Renders a statement of the engine for PostgreSQL, with the locks that it declares."""

from __future__ import annotations

from typing import Final

from mqlite.engine.statements import LockMode, Sql
from mqlite.stores.postgres import locks, translation

UNFLUSHED: Final = "set_config('synchronous_commit', 'off', true) = 'off'"
"""An always true condition whose side effect is that the commit does not wait for the disk."""
_GROUP_LOCK_NAME: Final = "queue_id || E'\\n' || line"
"""SQL: the name of the lock for a message's FIFO group. The column `line` identifies that group."""
_TRY_LOCK_GROUP: Final = f"AND (line IS NULL OR {locks.try_engine_lock(_GROUP_LOCK_NAME)})"
"""A condition that tries to lock the message's FIFO group, and is false if another transaction
has."""
_ROW_LOCKS: Final[dict[LockMode, str]] = {
    "for_update": " FOR UPDATE",
    "skip_locked": " FOR UPDATE SKIP LOCKED",
    "try_update": " FOR NO KEY UPDATE SKIP LOCKED",
    "keep": " FOR KEY SHARE",
}


def text(sql: Sql, *, single: bool = False) -> str:
    """Returns the translated statement with its row locks; the runner takes the other locks.

    `single` means that the transaction holds only one operation. If the statement only leases
    messages to a receiver, the commit then does not wait for the disk. A lease that is lost in a
    crash merely causes another delivery.
    """
    # Stored functions embed these texts, and must not change with the indentation of the source.
    translated = translation.statement(sql.postgres or sql.text).rstrip(" ")
    if sql.lines:
        # The statement locks each message's FIFO group, and skips the messages of locked groups.
        translated = translated.replace("ORDER BY", f"{_TRY_LOCK_GROUP} ORDER BY")
    if single and sql.lease:
        translated = translated.replace("RETURNING", f"AND {UNFLUSHED} RETURNING", 1)
    return translated + _ROW_LOCKS.get(sql.lock, "")


def with_short_lock_timeout(sql: str) -> str:
    """Adds an always true condition to the statement, which sets its lock timeout to 50 ms."""
    set_timeout = "(SELECT set_config('lock_timeout', '50', true)) = '50ms'"
    return sql.replace("WHERE", f"WHERE {set_timeout} AND", 1)
