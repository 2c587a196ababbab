"""Converts queue settings from the form in which the application gives them to the form of a
request.

`QueueConfig` defines each setting once, with its stored name and unit, and `SETTING_TYPES` maps
those names to their types. `ConfigFields`, the struct in a request, is built from `SETTING_TYPES`.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final, get_origin

import msgspec

from mqlite.durations import to_ms
from mqlite.errors import InvalidArgument
from mqlite.requests import checks
from mqlite.requests.base import Fields
from mqlite.types.integers import MAX_INT64, Int64
from mqlite.types.queues import SETTING_TYPES, QueueSettings

_MUST_BE_POSITIVE: Final = ("lock_duration", "max_delivery_count")
_UNBOUNDED: Final = -1
"""The stored value of a limit that is switched off."""


def _request_type(kind: Any) -> Any:
    """Returns the optional type of a setting in a request. A `Literal` becomes `str`, because the
    engine validates the choices."""
    if kind is int:
        return Int64 | None
    return (str if get_origin(kind) else kind) | None


# The struct is built at run time from `SETTING_TYPES`, so type checkers get a stand-in.
if TYPE_CHECKING:

    class ConfigFields(Fields):
        """The settings in a request. An omitted setting is None."""

        kind: str | None

        def __init__(self, *, kind: str | None = None, **settings: Any) -> None: ...

else:
    ConfigFields = msgspec.defstruct(
        "ConfigFields",
        [
            ("kind", str | None, None),
            *((name, _request_type(kind), None) for name, kind in SETTING_TYPES.items()),
        ],
        bases=(Fields,),
        module=__name__,
        kw_only=True,
    )


def explicit_settings(config: ConfigFields | None) -> dict[str, Any]:
    """Returns the settings that the request sets. The engine decides the values of the others."""
    values = {} if config is None else msgspec.structs.asdict(config)
    return {name: values[name] for name in SETTING_TYPES if values.get(name) is not None}


def to_stored_settings(settings: QueueSettings) -> dict[str, Any]:
    """Converts the application's settings to the names and units of `QueueConfig`, without adding
    defaults. Raises InvalidArgument."""
    checks.check_known_keys(settings, QueueSettings, "setting")
    fields: dict[str, Any] = {}
    for name, value in settings.items():
        in_ms = f"{name}_ms"
        stored_name = in_ms if in_ms in SETTING_TYPES else name
        fields[stored_name] = _convert_setting(name, value, stored_name)
    return fields


def _convert_setting(name: str, value: Any, stored_name: str) -> Any:
    """Converts one setting to its stored form. This checks its type; the engine checks most
    ranges."""
    if value is None and name.startswith("dlq_"):
        # For the limits of the dead-letter queue, None means no limit.
        return _UNBOUNDED
    kind = SETTING_TYPES[stored_name]
    converted: Any
    # The names differ only for a duration, whose stored name has the suffix `_ms`.
    if stored_name != name:
        converted = to_ms(value, name)
    elif kind is int:
        converted = checks.validate_integer(value, name, _UNBOUNDED, MAX_INT64)
    elif kind is bool:
        converted = checks.validate_bool(value, name)
    elif kind is float:
        converted = _finite(value, name)
    else:
        converted = checks.validate_text(value, name)
    if name in _MUST_BE_POSITIVE and converted <= 0:
        raise InvalidArgument(f"{name} must be positive, got {value!r}")
    return converted


def _finite(value: float, field: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
        raise InvalidArgument(f"{field} must be a finite number, got {value!r}")
    return float(value)
