"""Works out why a message last failed, so that similar failures can be shown as one group.

Two kinds of message have a failure cause: a message that is being retried, and a dead letter. Such
messages form a *failure group* if they have the same queue, subject, error type and location in the
code.

The cause comes from one of two sources:

- The latest entry in the message's failure history (the table `mqlite_failures`).
- The reason and description that were stored when the message became a dead letter.

To use this module, select `CAUSE_COLUMNS` from `mqlite_messages AS m` with `JOIN_LATEST_FAILURE`.
Then pass each row to `cause_from_row`.
"""

from __future__ import annotations

import json
from functools import lru_cache
from hashlib import sha256
from typing import Final, NamedTuple

from mqlite.engine.operations import Row
from mqlite.engine.state.failure_history import IS_COUNTED_FAILURE_SQL
from mqlite.engine.state.removal import REASON_APP_REQUESTED, REASON_MAX_DELIVERIES
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.types.activity import MAX_TASK_CHARS

MAX_ERROR_CHARS: Final = 1_000
_MAX_TYPE_CHARS: Final = 100

IS_RETRYING_SQL: Final = (
    "{m}failure_count > 0 AND {m}state <> 'dead_lettered' AND {m}has_recovered = 0"
)
"""The condition that a message has failed, and has made no progress since. It is that of the
index `mqlite_messages_retrying`. Format it with the table's prefix, such as `m="m."`."""
JOIN_LATEST_FAILURE: Final = f"""
    LEFT JOIN mqlite_failures AS f ON f.id = (
        SELECT l.id FROM mqlite_failures AS l WHERE l.seq = m.seq AND l.{IS_COUNTED_FAILURE_SQL}
         ORDER BY l.id DESC LIMIT 1)
"""
"""Joins the latest recorded failure `f` of the message `m`. The history also records events that
are not failures, such as snoozes and interruptions, and the join leaves these out."""
CAUSE_COLUMNS: Final = f"""
    m.state, {IS_RETRYING_SQL.format(m="m.")}, m.dead_lettered_at, m.dead_letter_reason,
    substr(m.dead_letter_description, 1, {MAX_ERROR_CHARS}), f.failed_at, f.rejected,
    substr(f.error, 1, {MAX_ERROR_CHARS}), f.error_type, f.location
"""
"""The select list for a `_CauseRow`."""

_EXCEPTION_NAME: Final = lazy_regex(r"((?:\w+\.)*[A-Z]\w*)(?::|$)")
"""Matches an exception's name, such as `ValueError` or `json.JSONDecodeError`, before a colon or
the end."""
_WORD_WITH_DIGIT: Final = lazy_regex(r"\b[\w-]*\d[\w-]*")
"""Matches a word with a digit in it, such as a number or an id."""


class _CauseRow(NamedTuple):
    state: str
    is_retrying: bool
    dead_lettered_at: int
    dead_letter_reason: str
    dead_letter_description: str | None
    # The remaining fields describe the latest recorded failure, and are None if there is none.
    failed_at: int | None
    was_rejection: int | None
    error: str | None
    error_type: str | None
    location: str | None


class FailureCause(NamedTuple):
    """The latest failure of a dead letter or a retrying message."""

    error_type: str
    location: str
    error: str
    failed_at_ms: int
    is_in_history: bool = False

    def group_id(self, queue: str, subject: str) -> str:
        return _digest(queue, subject[:MAX_TASK_CHARS], self.error_type, self.location)


def cause_from_row(row: Row) -> FailureCause | None:
    """Returns the cause in a row of `CAUSE_COLUMNS`, or None if the message is neither a dead
    letter nor retrying."""
    message = _CauseRow(*row)
    if message.state != "dead_lettered":
        if not message.is_retrying:
            return None
        return _cause_from_latest_failure(message, failed_at_ms=message.failed_at or 0)
    # The message is a dead letter. Use its failure history in two cases:
    #
    # - The message failed until it had no deliveries left.
    # - A receiver rejected the message, and the history has an error type for that rejection.
    #
    # In every other case, use the dead letter's reason and description.
    used_up_deliveries = message.dead_letter_reason == REASON_MAX_DELIVERIES
    dead_by_rejection = message.was_rejection and message.failed_at == message.dead_lettered_at
    if used_up_deliveries or (dead_by_rejection and message.error_type):
        return _cause_from_latest_failure(message, failed_at_ms=message.dead_lettered_at)
    return _cause_from_dead_letter_reason(message)


def _cause_from_latest_failure(message: _CauseRow, failed_at_ms: int) -> FailureCause:
    """Builds the cause from the latest entry in the failure history. If that entry has no error
    text or no error type, this function fills the gap from the dead letter's description and
    reason."""
    reason = message.dead_letter_reason or ""
    error = message.error or message.dead_letter_description or ""
    return FailureCause(
        error_type=message.error_type or _derive_error_type(error) or reason,
        location=message.location or "",
        error=error or reason,
        failed_at_ms=failed_at_ms,
        is_in_history=True,
    )


def _cause_from_dead_letter_reason(message: _CauseRow) -> FailureCause:
    reason = message.dead_letter_reason
    description = message.dead_letter_description or ""
    error = f"{reason}: {description}" if description else reason
    # `REASON_APP_REQUESTED` is the default reason of a rejection, and says nothing about the error.
    # In that case, derive the error type from the description.
    described_type = _derive_error_type(description) if reason == REASON_APP_REQUESTED else ""
    return FailureCause(
        error_type=described_type or _derive_error_type(reason),
        location="",
        error=error[:MAX_ERROR_CHARS],
        failed_at_ms=message.dead_lettered_at,
    )


def matches_error(sought: str, error: str, dead_letter_reason: str) -> bool:
    """Whether a search by error finds a failure. A reason must start with the text, because
    "delivery" or "exceeded" would otherwise select every message that has used up its attempts."""
    sought = sought.casefold()
    return sought in error.casefold() or dead_letter_reason.casefold().startswith(sought)


def last_error_from_row(row: Row) -> tuple[str, int]:
    """Returns the error text and the time of the latest failure in a row of `CAUSE_COLUMNS`. Unlike
    `cause_from_row`, this function ignores the message's current state."""
    message = _CauseRow(*row)
    return message.error or "", message.failed_at or 0


@lru_cache(1024)
def _derive_error_type(error: str) -> str:
    """Derives an error type from an error's text, for a failure that has no recorded type.

    If the text starts with an exception's name, that name is the type: "ValueError: bad date" gives
    "ValueError". Otherwise the type is the first line, with numbers and ids masked so that similar
    errors match: "order 42 not found" gives "order # not found".
    """
    first_line = error.strip().partition("\n")[0]
    if match := _EXCEPTION_NAME.match(first_line):
        return match[1][:_MAX_TYPE_CHARS]
    # Replacing words shortens the text, so start with more than will be kept.
    return _WORD_WITH_DIGIT.sub("#", first_line[: 2 * _MAX_TYPE_CHARS])[:_MAX_TYPE_CHARS]


@lru_cache(1024)
def _digest(*parts: str) -> str:
    return sha256(json.dumps(parts).encode()).hexdigest()[:12]
