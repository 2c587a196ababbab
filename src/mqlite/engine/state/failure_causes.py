"""Derives the cause of a message's latest failure, which determines its failure group.

A *failure group* is the set of dead letters and retrying messages with the same queue, subject,
error type and location in the code.
"""

from __future__ import annotations

import json
import re
from functools import lru_cache
from hashlib import sha256
from typing import Final, NamedTuple

from mqlite.engine.state.removal import REASON_APP_REQUESTED, REASON_MAX_DELIVERIES
from mqlite.engine.steps import Row
from mqlite.types.activity import MAX_TASK_CHARS

MAX_ERROR_CHARS: Final = 1_000
_TYPE_CHARS: Final = 100

JOIN_LATEST_FAILURE: Final = """
    LEFT JOIN mqlite_failures AS f ON f.id = (
        SELECT l.id FROM mqlite_failures AS l WHERE l.seq = m.seq AND l.rejected < 2
         ORDER BY l.id DESC LIMIT 1)
"""
"""Joins the latest failure `f` of the message `m`. `rejected` is 0 for a failed delivery and 1 for
a rejection. Higher values are not failures, but snoozes, interruptions and the like."""
CAUSE_COLUMNS: Final = f"""
    m.state, m.failure_count, m.dead_lettered_at, m.dead_letter_reason,
    substr(m.dead_letter_description, 1, {MAX_ERROR_CHARS}), f.failed_at, f.rejected,
    substr(f.error, 1, {MAX_ERROR_CHARS}), f.error_type, f.location
"""
"""The select list for a message `m` that is joined with `JOIN_LATEST_FAILURE`."""

_EXCEPTION: Final = re.compile(r"((?:\w+\.)*[A-Z]\w*)(?::|$)")
"""Matches an exception's name, such as `ValueError` or `json.JSONDecodeError`, before a colon or
the end."""
_WORD_WITH_DIGIT: Final = re.compile(r"\b[\w-]*\d[\w-]*")
"""Matches a word with a digit in it, such as a number or an id."""


class FailureCause(NamedTuple):
    """The latest failure of a dead letter or a retrying message."""

    error_type: str
    location: str
    error: str
    failed_at_ms: int

    def group_id(self, queue: str, subject: str) -> str:
        """Returns the id of the failure group."""
        return _digest(queue, subject[:MAX_TASK_CHARS], self.error_type, self.location)


def cause_from_row(row: Row) -> FailureCause | None:
    """Returns the cause in a row of `CAUSE_COLUMNS`, or None if the message is neither a dead letter nor
    retrying."""
    (
        state,
        failure_count,
        dead_at,
        reason,
        description,
        failed_at,
        rejected,
        error,
        error_type,
        location,
    ) = row
    is_dead = state == "dead_lettered"
    if not (is_dead or failure_count):
        return None
    # The failure `f` is the cause if the message is still retrying, has used up its deliveries,
    # or was dead-lettered by `f`, a rejection with an error type. The dead letter's description
    # and reason fill in what `f` lacks.
    if (
        not is_dead
        or reason == REASON_MAX_DELIVERIES
        or (rejected and failed_at == dead_at and error_type)
    ):
        error = error or description or ""
        error_type = error_type or _derive_error_type(error) or reason or ""
        return FailureCause(
            error_type,
            location or "",
            error or reason or "",
            dead_at if is_dead else (failed_at or 0),
        )
    # Otherwise use the dead letter's reason. `REASON_APP_REQUESTED` is only the default reason of a
    # rejection, so for that one the description gives a better error type.
    error = f"{reason}: {description}" if description else reason
    described_type = _derive_error_type(description or "") if reason == REASON_APP_REQUESTED else ""
    return FailureCause(
        described_type or _derive_error_type(reason), "", error[:MAX_ERROR_CHARS], dead_at
    )


def last_error_from_row(row: Row) -> tuple[str, int]:
    """Returns the text and time of the latest failure in a row of `CAUSE_COLUMNS`, even if the message
    was dead-lettered and requeued since."""
    *_, failed_at, _, error, _, _ = row
    return error or "", failed_at or 0


@lru_cache(1024)
def _derive_error_type(error: str) -> str:
    """Derives an error type from an error's text, for failures whose worker reported none. It is
    the exception name that starts the text, or else the first line with numbers and ids replaced by
    "#"."""
    line = error.strip().partition("\n")[0]
    match = _EXCEPTION.match(line)
    return (match[1] if match else _WORD_WITH_DIGIT.sub("#", line[: 2 * _TYPE_CHARS]))[:_TYPE_CHARS]


@lru_cache(1024)
def _digest(*parts: str) -> str:
    return sha256(json.dumps(parts).encode()).hexdigest()[:12]
