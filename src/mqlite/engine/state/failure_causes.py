"""Derives the cause of a message's latest failure, which determines its failure group."""

from __future__ import annotations

import json
import re
from functools import lru_cache
from hashlib import sha256
from typing import Final, NamedTuple

from mqlite.engine.state.removal import APP_REQUESTED, MAX_DELIVERIES
from mqlite.engine.steps import Row
from mqlite.types.activity import MAX_TASK_CHARS

ERROR_CHARS: Final = 1_000
_TYPE_CHARS: Final = 100

LATEST_FAILURE: Final = """
    LEFT JOIN mqlite_failures AS f ON f.id = (
        SELECT l.id FROM mqlite_failures AS l WHERE l.seq = m.seq AND l.rejected < 2
         ORDER BY l.id DESC LIMIT 1)
"""
COLUMNS: Final = f"""
    m.state, m.failure_count, m.dead_lettered_at, m.dead_letter_reason,
    substr(m.dead_letter_description, 1, {ERROR_CHARS}), f.failed_at, f.rejected,
    substr(f.error, 1, {ERROR_CHARS}), f.error_type, f.location
"""
"""The select list for a message `m` that is joined with `LATEST_FAILURE`."""

_EXCEPTION: Final = re.compile(r"((?:\w+\.)*[A-Z]\w*)(?::|$)")
_VARYING: Final = re.compile(r"\b[\w-]*\d[\w-]*")


class Cause(NamedTuple):
    """The latest failure of a dead letter or a retrying message."""

    error_type: str
    location: str
    error: str
    at: int

    def group_id(self, queue: str, subject: str) -> str:
        return _digest(queue, subject[:MAX_TASK_CHARS], self.error_type, self.location)


def cause(row: Row) -> Cause | None:
    """Returns the cause in a row of `COLUMNS`, or None if the message is neither a dead letter nor
    retrying."""
    state, failures, dead_at, reason, description, at, rejected, error, error_type, location = row
    dead = state == "dead_lettered"
    if not (dead or failures):
        return None
    if not dead or reason == MAX_DELIVERIES or (rejected and at == dead_at and error_type):
        error = error or description or ""
        error_type = error_type or _type_in(error) or reason or ""
        return Cause(
            error_type, location or "", error or reason or "", dead_at if dead else at or 0
        )
    error = f"{reason}: {description}" if description else reason
    named = _type_in(description or "") if reason == APP_REQUESTED else ""
    return Cause(named or _type_in(reason), "", error[:ERROR_CHARS], dead_at)


def last_error(row: Row) -> tuple[str, int]:
    """Returns the text and time of the latest failure in a row of `COLUMNS`, even if it precedes a
    redrive."""
    *_, at, _, error, _, _ = row
    return error or "", at or 0


@lru_cache(1024)
def _type_in(error: str) -> str:
    """Derives an error type from an error's text, for failures whose worker reported none. It is
    the exception name that starts the text, or else the first line with numbers and ids replaced by
    "#"."""
    line = error.strip().partition("\n")[0]
    found = _EXCEPTION.match(line)
    return (found[1] if found else _VARYING.sub("#", line[: 2 * _TYPE_CHARS]))[:_TYPE_CHARS]


@lru_cache(1024)
def _digest(*parts: str) -> str:
    return sha256(json.dumps(parts).encode()).hexdigest()[:12]
