"""Splits a Go time layout into tokens, for formatting and parsing times."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple


class OffsetForm(NamedTuple):
    """A way to write a zone's offset from UTC."""

    field_count: int
    """How many of hours, minutes and seconds are written."""
    separator: str


OFFSET_FORMS = {
    "07": OffsetForm(field_count=1, separator=""),
    "0700": OffsetForm(field_count=2, separator=""),
    "07:00": OffsetForm(field_count=2, separator=":"),
    "070000": OffsetForm(field_count=3, separator=""),
    "07:00:00": OffsetForm(field_count=3, separator=":"),
}
"""The form of each offset token. The key is the token without its leading "-" or "Z"."""

ISO_OFFSET_TOKENS = frozenset("Z" + form for form in OFFSET_FORMS)
"""The tokens that write an offset of zero as "Z", as ISO 8601 does."""

# Earlier alternatives take precedence. `Jan` and `Mon` are literal text if a lowercase letter
# follows.
_TOKEN_PATTERN = re.compile(
    r"January|Jan(?![a-z])|Monday|Mon(?![a-z])|MST|2006|__2|002|_2006|_2"
    r"|Z070000|Z07:00:00|Z0700|Z07:00|Z07|-070000|-07:00:00|-0700|-07:00|-07"
    r"|01|02|03|04|05|06|15|PM|pm|[.,](?:0+|9+)(?![0-9])|[12345]"
)

# A layout may come from a message and be very long. Caching only short ones bounds the memory.
_MAX_CACHED_LAYOUT_LENGTH = 64


def split_layout(layout: str) -> tuple[tuple[str, str], ...]:
    """Splits a layout into pairs of literal text and the token that follows it. The last pair holds
    the trailing literal text, and its token is the empty string."""
    if len(layout) <= _MAX_CACHED_LAYOUT_LENGTH:
        return _split_and_cache(layout)
    return tuple(_scan_layout(layout))


@lru_cache(maxsize=256)
def _split_and_cache(layout: str) -> tuple[tuple[str, str], ...]:
    return tuple(_scan_layout(layout))


def _scan_layout(layout: str) -> Iterator[tuple[str, str]]:
    literal_start = 0
    for token_match in _TOKEN_PATTERN.finditer(layout):
        token_start = token_match.start()
        token = token_match.group()
        if token == "_2006":
            # This is an underscore followed by the year, not the space-padded day `_2`.
            token_start += 1
            token = "2006"
        yield layout[literal_start:token_start], token
        literal_start = token_match.end()
    yield layout[literal_start:], ""
