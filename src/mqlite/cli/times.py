"""Parses and formats the times of commands."""

from __future__ import annotations

from datetime import UTC, datetime

from mqlite.cli.streams import CommandError
from mqlite.durations import format_rfc3339, normalize_time, parse_duration


def parse_future_time(text: str, option_name: str, now_ms: int) -> datetime:
    """Parses an RFC 3339 time, or a duration from now. The result must be in the future.

    Raises CommandError or InvalidArgument, naming `option_name`.
    """
    when = normalize_time(text, option_name)
    time = (
        when if isinstance(when, datetime) else _time_after_duration(str(when), option_name, now_ms)
    )
    if time.timestamp() * 1000 <= now_ms:
        raise CommandError(f"{option_name} must be in the future, got {text!r}")
    return time


def _time_after_duration(text: str, option_name: str, now_ms: int) -> datetime:
    try:
        return datetime.fromtimestamp((now_ms + int(parse_duration(text))) / 1000, UTC)
    except ValueError:
        expected = "an RFC 3339 time or a duration such as 30m"
        raise CommandError(f"{option_name} must be {expected}, got {text!r}") from None
    except (OverflowError, OSError):
        raise CommandError(f"{option_name} is too far away: {text!r}") from None


def format_time(ms: int) -> str:
    """Formats epoch milliseconds as RFC 3339, or as `never` for 0."""
    return format_rfc3339(ms) if ms else "never"
