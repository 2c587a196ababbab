"""Parses and formats the durations, times and page cursors of `/v1`, the broker's REST API."""

from __future__ import annotations

from base64 import urlsafe_b64decode, urlsafe_b64encode
from decimal import Decimal
from functools import lru_cache
from typing import Annotated, Final
from uuid import UUID

import msgspec

from mqlite.durations import format_rfc3339, parse_duration, parse_rfc3339, to_epoch_ms
from mqlite.errors import InvalidArgument
from mqlite.runtime.lazy_regex import lazy_regex

_MAX_DURATION_TEXT_LENGTH: Final = 100
"""Longer texts are refused before parsing, so that they cannot fill the cache of `_parse_exact_ms`.
No sensible duration is this long."""
_GO_DURATION: Final = lazy_regex(r"[+-]?(0|([0-9.]+(ns|us|µs|μs|ms|s|m|h))+)")
_UNITS: Final = ((3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms"))
_MAX_DURATION_MS: Final = Decimal(f"{2**63}e-6")
"""Go stores a duration as nanoseconds in a signed 64-bit integer."""


def parse_duration_ms(text: str, field: str, *, above: str = "", at_most: str = "") -> int:
    """Parses a duration in Go's syntax to whole milliseconds. A positive duration below one
    millisecond becomes 1.

    `above` and `at_most` are optional bounds, also written as durations. Raises InvalidArgument,
    which names `field`, if the duration is malformed, negative or outside these bounds.
    """
    exact_ms = _parse_exact_ms(text) if len(text) <= _MAX_DURATION_TEXT_LENGTH else None
    if exact_ms is None or exact_ms < 0 or exact_ms >= _MAX_DURATION_MS:
        raise InvalidArgument(f"{field} must be a duration such as 500ms, 30s or 1h30m")
    if (above and exact_ms <= parse_duration(above)) or (
        at_most and exact_ms > parse_duration(at_most)
    ):
        lower_bound = f"more than {above}" if above else "at least 0"
        raise InvalidArgument(
            f"{field} must be {lower_bound}" + (f" and at most {at_most}" if at_most else "")
        )
    return max(int(exact_ms), 1) if exact_ms else 0


def format_duration(ms: int) -> str:
    """Formats milliseconds as a duration in Go's syntax, in the largest unit that divides it."""
    unit_ms, suffix = next((unit_ms, suffix) for unit_ms, suffix in _UNITS if ms % unit_ms == 0)
    return f"{ms // unit_ms}{suffix}"


def is_below_one_millisecond(text: str) -> bool:
    """Whether a duration is positive but below one millisecond, the smallest unit that is
    stored."""
    return 0 < (_parse_exact_ms(text) or 0) < 1


@lru_cache(maxsize=512)
def _parse_exact_ms(text: str) -> Decimal | None:
    try:
        return parse_duration(text) if _GO_DURATION.fullmatch(text) else None
    except ValueError:
        return None


def parse_time_ms(text: str, field: str) -> int:
    """Parses an RFC 3339 time to epoch milliseconds. Raises InvalidArgument if it is malformed, or
    outside the years 1 to 9999 in UTC."""
    time = parse_rfc3339(text)
    if time is None:
        raise InvalidArgument(
            f"{field} must be a time of the years 1 to 9999 such as 2030-01-31T08:00:00Z"
        )
    return to_epoch_ms(time, field, now=0)  # `now` is ignored for a datetime


def format_optional_time(ms: int) -> str:
    """Formats epoch milliseconds as RFC 3339. 0 means "no time", and gives an empty string."""
    return format_rfc3339(ms) if ms else ""


class _CursorPosition(msgspec.Struct):
    """The content of a name cursor: the name (`sort`) and id of a page's last item."""

    sort: Annotated[str, msgspec.Meta(min_length=1)]
    id: str


def encode_name_cursor(name: str, id_: str) -> str:
    """Returns the cursor for the page after this item, in a list sorted by name."""
    return _encode_base64(msgspec.json.encode(_CursorPosition(name, id_)).decode())


def decode_name_cursor(cursor: str) -> str:
    """Returns the name after which the list continues. Raises InvalidArgument."""
    try:
        position = msgspec.json.decode(_decode_base64(cursor), type=_CursorPosition)
        UUID(position.id)  # This raises ValueError for an invalid id.
    except (ValueError, RecursionError):
        raise invalid_cursor_error() from None
    return position.sort


def encode_time_cursor(ms: int, id_: str) -> str:
    """Returns the cursor for the page after this item, in a list sorted by time."""
    return _encode_base64(f"{format_rfc3339(ms)}|{id_}")


def decode_time_cursor(cursor: str) -> tuple[int, str]:
    """Returns the time, in epoch milliseconds, and the id after which the list continues. Raises
    InvalidArgument."""
    text, _, id_ = _decode_base64(cursor).partition("|")
    time = parse_rfc3339(text)
    if time is None or not id_:
        raise invalid_cursor_error()
    return to_epoch_ms(time, "cursor", now=0), id_


def _encode_base64(text: str) -> str:
    """Encodes text as URL-safe base64 without padding."""
    return urlsafe_b64encode(text.encode()).decode().rstrip("=")


def _decode_base64(cursor: str) -> str:
    try:
        return urlsafe_b64decode(cursor + "=" * (-len(cursor) % 4)).decode()
    except ValueError:
        raise invalid_cursor_error() from None


def invalid_cursor_error() -> InvalidArgument:
    return InvalidArgument("cursor must be the next_cursor of an earlier response")
