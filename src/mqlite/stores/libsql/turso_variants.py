"""Faster variants of two statements, for Turso (the hosted libSQL service).

The engine matches a JSON list of leases to their messages with a join. Turso would then scan all
messages for each lease, so these variants use a subquery instead.
"""

from __future__ import annotations

from typing import Final

from mqlite.engine.messages import renew
from mqlite.engine.state import message_transitions

_LEASES_BY_JOIN: Final = """
      FROM json_each(?) AS lease
     WHERE m.seq = json_extract(lease.value, '$[0]')
       AND m.lock_token = json_extract(lease.value, '$[1]')
"""
_LEASES_BY_SUBQUERY: Final = """
     WHERE m.seq IN (
        SELECT held.seq FROM json_each(?) AS lease CROSS JOIN mqlite_messages AS held
            ON held.seq = json_extract(lease.value, '$[0]')
           AND held.lock_token = json_extract(lease.value, '$[1]'))
"""
TURSO_VARIANTS: Final = {
    sql: sql.text.replace(_LEASES_BY_JOIN, _LEASES_BY_SUBQUERY)
    for sql in (renew.RENEW_BATCH, message_transitions.RELEASE_SEVERAL)
}
"""Maps each of the engine's statements to the SQL text that replaces it."""
