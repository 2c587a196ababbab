"""Recognizes the leases of workers, by a mark in their tokens. A worker renews its leases
automatically, and they differ from those of a plain receive in three ways:

- They can still be renewed and settled after their deadline, until they are reclaimed.
- They are not reclaimed while a locked database prevents renewals; see `steps.Postponed`.
- A job that is canceled while it runs keeps the slot of its limit until the worker has stopped it.
"""

from __future__ import annotations

from typing import Final

_PLACE: Final = 24
"""The position of the mark in a token, counted from 1. It is after the holder's process mark, and
before the suffix that differs within a batch."""
_MARK: Final = "w"


def marked(token: str) -> str:
    return token[: _PLACE - 1] + _MARK + token[_PLACE:]


def is_marked(token: str) -> bool:
    return token[_PLACE - 1 : _PLACE] == _MARK


def held_by_worker(row: str = "") -> str:
    """Returns the SQL condition that a message has a worker's lease. `row` is a table alias with
    its dot, such as "m."."""
    return f"substr({row}lock_token, {_PLACE}, 1) = '{_MARK}'"


def live(now: str = "?", row: str = "") -> str:
    """Returns the SQL condition that a locked message's lease can still be renewed or settled."""
    return f"({row}locked_until > {now} OR {held_by_worker(row)})"
