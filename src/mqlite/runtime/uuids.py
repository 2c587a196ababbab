"""Generates UUIDs that ascend with time, so that an index of them grows at its end."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from mqlite.runtime.random_pool import RandomPool

_VARIANT_DIGITS: Final = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))
"""Maps a random hexadecimal digit to one of the four that mark a standard UUID."""
_random_suffix: Final = RandomPool(
    20, lambda text: f"-7{text[:3]}-{_VARIANT_DIGITS[text[3]]}{text[4:7]}-{text[7:19]}"
)
"""Returns the part of a UUID after its time: the version (7), the variant and random digits."""
_time_prefix: Final = lru_cache(maxsize=16)("{:08x}-{:04x}".format)


def new_uuid(now: int) -> str:
    """Returns a version 7 UUID for this time in epoch milliseconds."""
    return _time_prefix(now >> 16, now & 0xFFFF) + _random_suffix()


def looks_generated(text: str) -> bool:
    """Whether the text has the form of a result of `new_uuid`."""
    return [*map(len, text.split("-"))] == [8, 4, 4, 4, 12] and text[14] == "7"
