"""Loads the time zones of cron schedules by their IANA names, such as `Europe/Berlin`."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, tzinfo
from functools import cache
from typing import Final

from mqlite.errors import InvalidArgument
from mqlite.runtime.lazy_imports import zoneinfo
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.runtime.text_input import strip_quotes_and_whitespace

_ZONE_NAME: Final = lazy_regex(r"[A-Za-z][A-Za-z0-9_+-]*(?:/[A-Za-z0-9_+-]+){0,3}")
# Entries in a system's zone directory that are not IANA zones: the machine's own zone, copies of
# other zones, and zones with leap seconds.
_NOT_IANA: Final = frozenset({"local", "localtime", "posix", "posixrules", "right"})


def normalize_zone_name(given_name: str) -> str:
    """Corrects the letter case and spaces in a zone's name, if that gives a known zone."""
    name = strip_quotes_and_whitespace(given_name).replace(" ", "_")
    if name.upper() in ("UTC", "Z"):
        return "UTC"
    try:
        load_zone(name)
    except InvalidArgument:
        return _zone_names_by_lowercase().get(name.lower(), given_name)
    return name


@cache
def _zone_names_by_lowercase() -> dict[str, str]:
    return {name.lower(): name for name in zoneinfo.available_timezones()}


def load_zone(name: str) -> tzinfo:
    """Loads a time zone by its IANA name. Raises InvalidArgument."""
    if name == "UTC":
        return UTC
    if _ZONE_NAME.fullmatch(name) and name.split("/")[0].lower() not in _NOT_IANA:
        # An OSError means that the name is a directory, such as "Europe".
        with suppress(zoneinfo.ZoneInfoNotFoundError, ValueError, OSError):
            return zoneinfo.ZoneInfo(name)
    raise InvalidArgument(f"timezone must be an IANA name such as Europe/Berlin, got {name!r}")
