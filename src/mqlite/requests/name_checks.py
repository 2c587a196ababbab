"""Explains to a caller that a name matched nothing, and which existing names are similar.

A hint takes a request of its own, so the responses of other requests stay as they are, and only a
key that may manage the database learns of other names.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from mqlite.errors import MqliteError
from mqlite.requests.base import CheckName, ForHint, RequestGenerator
from mqlite.runtime.safe_logging import get_logger

HINT_LOGGER: Final = get_logger("mqlite.hints")
_MAX_CHECKED_PROPERTIES: Final = 8


def get_hint(kind: str, name: str, value: str = "") -> RequestGenerator[str]:
    """Never fails the call that it explains, whatever the broker's version or the key's permissions."""
    try:
        hint: str = yield ForHint(CheckName(kind=kind, name=name, value=value))
    except MqliteError:
        return ""
    return hint


def log_hint(*parts: str) -> None:
    if text := "; ".join(filter(None, parts)):
        HINT_LOGGER.warning("%s", text)


def get_filter_hints(
    task: str, properties: Mapping[str, str], *job_ids: str
) -> RequestGenerator[list[str]]:
    """Returns a hint for each part of a filter that no job has."""
    hints = [(yield from get_hint("task", task))] if task else []
    for name, value in [*properties.items()][:_MAX_CHECKED_PROPERTIES]:
        hints += [(yield from get_hint("property", name, value))]
    for job_id in filter(None, job_ids):
        hints += [(yield from get_hint("job", job_id))]
    return hints
