"""Writes and reads the positions of broadcasts, which `engine/state/broadcasts.py` explains."""

from __future__ import annotations

from typing import Final

from mqlite.errors import InvalidArgument
from mqlite.runtime.lazy_regex import lazy_regex

_POSITION: Final = lazy_regex(r"([0-9]{1,18})-([0-9a-f]{1,16})")


def format_position(id_: int, stamp: int) -> str:
    return f"{id_}-{stamp:x}"


def parse_position(position: str) -> tuple[int, int]:
    """Returns the id and the stamp of a position. Raises InvalidArgument."""
    if not (match := _POSITION.fullmatch(position)):
        raise InvalidArgument(
            f"after must be the position of an item of follow, such as '12-9f3a'; got"
            f" {position[:40]!r}"
        )
    return int(match[1]), int(match[2], 16)
