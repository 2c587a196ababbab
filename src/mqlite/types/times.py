"""The types in which callers give durations and times. `mqlite.durations` parses them."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

Duration = timedelta | str | int | float
"""A length of time: a `timedelta`, a number of seconds, or text such as "5m"."""
When = datetime | Duration
"""A point in time: a `datetime` with a time zone, a time as text, or a duration from now."""

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def from_epoch_ms(ms: int) -> datetime:
    """Converts epoch milliseconds to UTC. A time beyond `datetime.max` is clamped to it."""
    try:
        return EPOCH + timedelta(milliseconds=ms)
    except OverflowError:
        return datetime.max.replace(tzinfo=UTC)
