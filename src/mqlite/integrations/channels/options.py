"""Validates the CONFIG of an entry in CHANNEL_LAYERS."""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured

from mqlite.stores.schema_option import UNNAMED_SCHEMA

_MAX_SECONDS: Final = 100 * 365 * 86400
_MAX_PREFIX_BYTES: Final = 100
"""With a channel's name, this still fits the name of a queue."""
_ADVICE_BY_REDIS_OPTION: Final = {
    "hosts": "remove it to use Django's database, or replace it with 'location'",
    "symmetric_encryption_keys": "remove it only if messages may be stored unencrypted",
    "serializer_format": "remove it, since messages are always MessagePack",
}


@dataclass(frozen=True)
class LayerOptions:
    """The keys of CONFIG, with their defaults. Times are in seconds."""

    location: str | os.PathLike[str] = field(default="", repr=False)
    token: str = field(default="", repr=False)
    database: str = "default"
    schema: str = UNNAMED_SCHEMA
    prefix: str = "asgi"
    expiry: float = 60
    group_expiry: float = 86400
    capacity: int = 1000
    """With Redis's 100, a mailbox would overflow when its process catches up after an outage."""
    channel_capacity: Mapping[str | re.Pattern[str], int] = field(default_factory=dict)

    @property
    def namespace(self) -> str:
        """The channel of the layer's broadcasts. It also begins the names of its queues and keys."""
        return f"channels.{self.prefix}"

    def capacity_of(self, channel: str) -> int:
        for pattern, capacity in self.channel_capacity.items():
            regex = fnmatch.translate(pattern) if isinstance(pattern, str) else pattern
            if re.match(regex, channel):
                return capacity
        return self.capacity


def parse_config(config: Mapping[str, Any]) -> LayerOptions:
    """An option that is None gets its default. Raises ImproperlyConfigured, which quotes no value,
    because a value may be a secret."""
    names = [each.name for each in fields(LayerOptions)]
    if unknown := config.keys() - names:
        name = min(unknown)
        advice = _ADVICE_BY_REDIS_OPTION.get(name, f"expected one of {', '.join(names)}")
        raise ImproperlyConfigured(f"mqlite's channel layer has no option {name!r}; {advice}")
    given = {name: value for name, value in config.items() if value is not None}
    for name, value in given.items():
        is_valid, expected = _check(name, value)
        if not is_valid:
            raise ImproperlyConfigured(f"the channel layer's option {name!r} must be {expected}")
    return LayerOptions(**given)


def _check(name: str, value: Any) -> tuple[bool, str]:
    """Returns whether an option's value is valid, and a description of the valid ones."""
    match name:
        case "location":
            return isinstance(value, str | os.PathLike), "a path or a URL"
        case "prefix":
            is_text = isinstance(value, str) and value.isprintable()
            is_valid = is_text and len(value.encode()) <= _MAX_PREFIX_BYTES
            return is_valid, f"text of at most {_MAX_PREFIX_BYTES} bytes"
        case "expiry" | "group_expiry":
            is_valid = type(value) in (int, float) and 0 < value <= _MAX_SECONDS
            return is_valid, "a positive number of seconds, up to 100 years"
        case "capacity":
            return _is_capacity(value), "a positive integer"
        case "channel_capacity":
            is_valid = isinstance(value, Mapping) and all(
                isinstance(pattern, str | re.Pattern) and _is_capacity(capacity)
                for pattern, capacity in value.items()
            )
            return is_valid, "a dict from patterns of channel names to positive integers"
        case _:
            return isinstance(value, str), "text"


def _is_capacity(value: object) -> bool:
    return type(value) is int and value > 0
