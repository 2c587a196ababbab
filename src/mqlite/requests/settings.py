"""The settings of a queue: as callers give them, and as they travel.

`QueueConfig` names each once, in the unit in which it is stored; everything here is made of it.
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

_POSITIVE: Final = ("lock_duration", "max_delivery_count")
_UNBOUNDED: Final = -1


def _on_the_wire(kind: Any) -> Any:
    """The type of a setting in a request. Which words there are is for the engine to say."""
    if kind is int:
        return Int64 | None
    return (str if get_origin(kind) else kind) | None


if TYPE_CHECKING:

    class ConfigFields(Fields):
        """The settings of a request; None for one that is left out."""

        kind: str | None

        def __init__(self, *, kind: str | None = None, **settings: Any) -> None: ...

else:
    ConfigFields = msgspec.defstruct(
        "ConfigFields",
        [
            ("kind", str | None, None),
            *((name, _on_the_wire(kind), None) for name, kind in SETTING_TYPES.items()),
        ],
        bases=(Fields,),
        module=__name__,
        kw_only=True,
    )


def named(config: ConfigFields | None) -> dict[str, Any]:
    """The settings that a request names; what is left out is for the engine to decide."""
    values = {} if config is None else msgspec.structs.asdict(config)
    return {name: values[name] for name in SETTING_TYPES if values.get(name) is not None}


def stored(settings: QueueSettings) -> dict[str, Any]:
    """Settings as a caller gives them, under the names and in the units of `QueueConfig`; only
    those given. Raises InvalidArgument."""
    checks.check_known(settings, QueueSettings, "setting")
    fields: dict[str, Any] = {}
    for name, value in settings.items():
        in_ms = f"{name}_ms"
        stored_as = in_ms if in_ms in SETTING_TYPES else name
        fields[stored_as] = _stored(name, value, stored_as)
    return fields


def _stored(name: str, value: Any, stored_as: str) -> Any:
    """One setting in its stored form. Ranges are the engine's to check, kinds are checked here."""
    if value is None and name.startswith("dlq_"):
        return _UNBOUNDED
    kind = SETTING_TYPES[stored_as]
    given: Any
    if stored_as != name:
        given = to_ms(value, name)
    elif kind is int:
        given = checks.integer(value, name, _UNBOUNDED, MAX_INT64)
    elif kind is bool:
        given = checks.flag(value, name)
    elif kind is float:
        given = _finite(value, name)
    else:
        given = checks.text(value, name)
    if name in _POSITIVE and given <= 0:
        raise InvalidArgument(f"{name} must be positive, got {value!r}")
    return given


def _finite(value: float, field: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
        raise InvalidArgument(f"{field} must be a finite number, got {value!r}")
    return float(value)
