"""Generates UUIDs that ascend with time, so that an index of them grows at its end."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from mqlite.runtime.random_pool import RandomPool

_VARIANTS: Final = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))
_after_time: Final = RandomPool(
    20, lambda part: f"-7{part[:3]}-{_VARIANTS[part[3]]}{part[4:7]}-{part[7:19]}"
)


def new_uuid(now: int) -> str:
    """Returns a version 7 UUID for this time in epoch milliseconds."""
    return _time(now) + _after_time()


@lru_cache(maxsize=16)
def _time(now: int) -> str:
    digits = f"{now:012x}"
    return f"{digits[:8]}-{digits[8:12]}"
