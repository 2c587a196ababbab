"""Passes signals to other processes.

A transaction writes its signals to one row of `mqlite_meta` when it commits, and each process polls
that row. So a poll reads one row, however many callers wait. The row holds a text of fixed-width
fields: the total number of signals so far, and then the channels of the latest signals, newest
first. For example, this is the text after two signals, with spaces added:

    0000000000000002 0000001f 00000a07
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from mqlite.engine.effects import Effect, WakeWaiters
from mqlite.engine.operations import Row
from mqlite.stores.libsql.hrana import Query

MAX_KEPT_SIGNALS: Final = 256
"""How many of the latest signals the row keeps."""
_COUNT_DIGITS: Final = 16
"""The width of the total number, which is decimal."""
_CHANNEL_DIGITS: Final = 8
"""The width of a channel. It is stored in hexadecimal, after subtracting the lowest channel,
`WakeWaiters.FIRST_CHANNEL`."""
_STORED_COUNT: Final = f"CAST(substr(value, 1, {_COUNT_DIGITS}) AS INTEGER)"
_ADD_SIGNALS: Final = f"""
    INSERT INTO mqlite_meta (key, value) VALUES ('signals', printf('%0{_COUNT_DIGITS}d', ?1) || ?2)
    ON CONFLICT (key) DO UPDATE SET value = printf('%0{_COUNT_DIGITS}d', {_STORED_COUNT} + ?1)
        || substr(?2 || substr(value, {_COUNT_DIGITS + 1}), 1, {MAX_KEPT_SIGNALS * _CHANNEL_DIGITS})
"""
"""Adds `?1` to the total, and puts the encoded channels `?2` in front of the older ones."""
_SELECT_NEW: Final = f"""
    SELECT {_STORED_COUNT}, substr(value, {_COUNT_DIGITS + 1}, {_CHANNEL_DIGITS} * min(max({_STORED_COUNT} - ?, 0), {MAX_KEPT_SIGNALS}))
      FROM mqlite_meta WHERE key = 'signals'
"""
"""Selects the total, and the channels that were added since the total was `?`."""


def queries_to_record_signals(effects: Sequence[Effect]) -> list[Query]:
    channels = [*{each.channel for each in effects if isinstance(each, WakeWaiters)}]
    if not channels:
        return []
    text = "".join(
        f"{channel - WakeWaiters.FIRST_CHANNEL:0{_CHANNEL_DIGITS}x}"
        for channel in channels[:MAX_KEPT_SIGNALS]
    )
    return [Query(_ADD_SIGNALS, (len(channels), text), returns_rows=False)]


class SignalReader:
    """Reads the signals that are new to this process."""

    def __init__(self) -> None:
        self._seen_count = 0

    def query(self) -> Query:
        """Returns the query whose rows `read` takes."""
        return Query(_SELECT_NEW, (self._seen_count,))

    def read(self, rows: Sequence[Row]) -> set[int] | None:
        """Returns the channels signaled since the last call. Returns None if some of those signals
        have already dropped out of the row. The caller must then assume that every channel was
        signaled."""
        count, text = rows[0] if rows else (0, "")
        new_count = count - self._seen_count
        self._seen_count = count
        if not 0 <= new_count <= MAX_KEPT_SIGNALS:  # negative if the stored total has gone back
            return None
        starts = range(0, len(text), _CHANNEL_DIGITS)
        return {
            WakeWaiters.FIRST_CHANNEL + int(text[start : start + _CHANNEL_DIGITS], 16)
            for start in starts
        }
