"""Classifies an application's SQL statements by their first keyword."""

from __future__ import annotations

import re
from typing import Final

_COMMENTS: Final = r"(?:\s|--[^\n]*\n|/\*.*?\*/)*+"
_FLAGS: Final = re.IGNORECASE | re.DOTALL

WRITE_STATEMENT_PATTERN: Final = re.compile(
    _COMMENTS + r"(?:INSERT|REPLACE|UPDATE|DELETE|CREATE|ALTER|DROP|SAVEPOINT"
    r"|WITH\b.*\b(?:INSERT|UPDATE|DELETE|REPLACE\s+INTO))\b",
    _FLAGS,
)
"""Statements that need a write transaction. SAVEPOINT counts, since a write usually follows it."""
SETS_PRAGMA: Final = re.compile(r"\s*PRAGMA\b.*=", _FLAGS)
CONTROLS_TRANSACTION: Final = re.compile(
    _COMMENTS + r"(?:BEGIN|SAVEPOINT|RELEASE|ROLLBACK|COMMIT|END)\b", _FLAGS
)
BEGINS_WRITE: Final = re.compile(_COMMENTS + r"BEGIN\s+(?:IMMEDIATE|EXCLUSIVE)\b", _FLAGS)
_QUERIES: Final = re.compile(_COMMENTS + r"(?:SELECT|VALUES|WITH|EXPLAIN)\b", _FLAGS)


def only_reads(sql: str) -> bool:
    """Whether the statement is certain not to write or begin a transaction."""
    return bool(_QUERIES.match(sql)) and not WRITE_STATEMENT_PATTERN.match(sql)
