"""Validates Celery's `broker_transport_options` and `result_backend_transport_options`.

Which options are supported depends on the kind of database that the URL names.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured

from mqlite.durations import to_ms
from mqlite.errors import InvalidArgument
from mqlite.integrations.celery.urls import DatabaseAddress

_OPEN_OPTIONS: Final = {
    "sqlite": ("max_message_bytes", "synchronous"),
    "postgresql": ("max_message_bytes", "synchronous"),
    "http": ("ssl_context",),
}
"""The options that are passed on to `mqlite.open` or `mqlite.connect`, by
`DatabaseAddress.kind`."""
_BROKER_OPTIONS: Final = ("lease", "priority_order", "queue_order_strategy")
_BACKEND_OPTIONS: Final = ("global_keyprefix", "result_chord_ordered", "retry_policy")
_KOMBU_OPTIONS: Final = frozenset(
    [
        "max_retries",
        "interval_start",
        "interval_step",
        "interval_max",
        "connect_retries_timeout",
        "errback",
        "callback",
        "on_revive",
        "retry_errors",
        "confirm_publish",
    ]
)
"""Options that mqlite accepts but ignores: kombu reads them itself, or copies them here from a
producer's retry policy."""
_ADVICE_BY_UNSUPPORTED_OPTION: Final = {
    "global_keyprefix": "give each application its own file, PostgreSQL schema or broker",
}


@dataclass(frozen=True)
class TransportOptions:
    """The validated `broker_transport_options`."""

    lease_ms: int | None
    """The option `lease`. If it is None, existing queues keep their lease duration."""
    low_priority_first: bool
    """Whether tasks with a lower priority number run first, as they do with Redis."""
    strict_queue_order: bool
    """Whether a worker always prefers its earlier queues, instead of serving them in turn."""


def select_open_options(address: DatabaseAddress, options: Mapping[str, Any]) -> dict[str, Any]:
    """Selects the options to pass to `mqlite.open` or `mqlite.connect`."""
    return {name: options[name] for name in _OPEN_OPTIONS[address.kind] if name in options}


def parse_broker_options(address: DatabaseAddress, options: Mapping[str, Any]) -> TransportOptions:
    """Validates the broker's transport options. Raises ImproperlyConfigured."""
    supported = (*_BROKER_OPTIONS, *_OPEN_OPTIONS[address.kind])
    _refuse_unsupported("broker_transport_options", options.keys() - _KOMBU_OPTIONS, supported)
    try:
        lease_ms = to_ms(options["lease"], "lease") if "lease" in options else None
    except InvalidArgument as error:
        raise ImproperlyConfigured(f"broker_transport_options: {error}") from None
    if lease_ms is not None and lease_ms < 1000:
        raise ImproperlyConfigured("broker_transport_options: lease must be at least 1 second")
    priority_order = _read_choice(
        options, "priority_order", default="high_first", alternative="low_first"
    )
    queue_order = _read_choice(
        options, "queue_order_strategy", default="round_robin", alternative="priority"
    )
    return TransportOptions(
        lease_ms=lease_ms,
        low_priority_first=priority_order == "low_first",
        strict_queue_order=queue_order == "priority",
    )


def check_backend_options(address: DatabaseAddress, options: Mapping[str, Any]) -> None:
    """Raises ImproperlyConfigured for an unknown option of the result backend."""
    supported = (*_BACKEND_OPTIONS, *_OPEN_OPTIONS[address.kind])
    _refuse_unsupported("result_backend_transport_options", options.keys(), supported)


def _refuse_unsupported(setting: str, names: Collection[str], supported: Collection[str]) -> None:
    for name in sorted(map(str, names)):
        if name not in supported:
            default_advice = f"with this URL it supports {', '.join(sorted(supported))}"
            advice = _ADVICE_BY_UNSUPPORTED_OPTION.get(name, default_advice)
            raise ImproperlyConfigured(f"{setting}: mqlite does not support {name!r}; {advice}")


def _read_choice(options: Mapping[str, Any], name: str, *, default: str, alternative: str) -> str:
    """Returns the value of an option that has two valid values."""
    value: str = options.get(name, default)
    if value not in (default, alternative):
        raise ImproperlyConfigured(
            f"broker_transport_options: {name} must be {default!r} or {alternative!r}, got {value!r}"
        )
    return value
