"""Leases that a worker renews by itself. They differ from those of a plain receive in three ways.

- They can be renewed and settled after their deadline, until they are reclaimed.
- They are not reclaimed while a locked database keeps renewals out: see `Postponed`.
- A job that is canceled under one keeps the slot of its limit until the worker has stopped it.
"""

from __future__ import annotations

from typing import Final

_PLACE: Final = 24
"""In a token: after the mark of its holder, before the part that differs within a batch."""
_MARK: Final = "w"


def marked(token: str) -> str:
    return token[: _PLACE - 1] + _MARK + token[_PLACE:]


def is_marked(token: str) -> bool:
    return token[_PLACE - 1 : _PLACE] == _MARK


def held_by_worker(row: str = "") -> str:
    """SQL: whether a message has such a lease. `row` is the table's alias with its dot."""
    return f"substr({row}lock_token, {_PLACE}, 1) = '{_MARK}'"


def live(now: str = "?", row: str = "") -> str:
    """SQL: whether the lease of a locked message can be used."""
    return f"({row}locked_until > {now} OR {held_by_worker(row)})"
