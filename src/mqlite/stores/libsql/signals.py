"""Passes signals, such as the end of a job, to other processes.

One row of `mqlite_meta` holds the total number of signals, followed by the channels of the latest
ones, newest first. A transaction updates it with its commit. So a poll reads one row, however many
callers wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from mqlite.engine.steps import Effect, Row, Signal
from mqlite.stores.libsql.hrana import Query

KEPT: Final = 256
"""How many of the latest signals the row keeps."""
_COUNT: Final = 16
_CHANNEL: Final = 8
"""The widths of the count, in decimal digits, and of a channel, in hexadecimal digits."""
_COUNTED: Final = f"CAST(substr(value, 1, {_COUNT}) AS INTEGER)"
_ADD: Final = f"""
    INSERT INTO mqlite_meta (key, value) VALUES ('signals', printf('%0{_COUNT}d', ?1) || ?2)
    ON CONFLICT (key) DO UPDATE SET value = printf('%0{_COUNT}d', {_COUNTED} + ?1)
        || substr(?2 || substr(value, {_COUNT + 1}), 1, {KEPT * _CHANNEL})
"""
_SELECT_NEW: Final = f"""
    SELECT {_COUNTED}, substr(value, {_COUNT + 1}, {_CHANNEL} * min(max({_COUNTED} - ?, 0), {KEPT}))
      FROM mqlite_meta WHERE key = 'signals'
"""


def recording(effects: Sequence[Effect]) -> list[Query]:
    """Returns the statement that records the signals among these effects, if there are any."""
    channels = [*{each.channel for each in effects if isinstance(each, Signal)}]
    if not channels:
        return []
    text = "".join(f"{channel - Signal.FIRST:0{_CHANNEL}x}" for channel in channels[:KEPT])
    return [Query(_ADD, (len(channels), text), rows=False)]


class SignalReader:
    """Reads the signals that are new to this process."""

    def __init__(self) -> None:
        self._count = 0

    def query(self) -> Query:
        return Query(_SELECT_NEW, (self._count,))

    def read(self, rows: Sequence[Row]) -> set[int] | None:
        """Returns the channels signaled since the last call, or None if there were too many to
        keep."""
        count, text = rows[0] if rows else (0, "")
        new, self._count = count - self._count, count
        if not 0 <= new <= KEPT:
            return None
        starts = range(0, len(text), _CHANNEL)
        return {Signal.FIRST + int(text[at : at + _CHANNEL], 16) for at in starts}
