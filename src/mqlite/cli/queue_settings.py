"""Converts between the options of `mqlite create-queue` and the arguments of `mq.create_queue`.

A queue's setting appears in three forms. For example:

- `QueueConfig` has the *field* `dlq_max_age_ms`, a number of milliseconds.
- `mq.create_queue` takes the *argument* `dlq_max_age`, a text such as "30s".
- The command has the *option* `--dlq-max-age`.

The `dlq_*` settings limit the dead-letter queue, which holds permanently failed messages.
"""

from __future__ import annotations

from typing import Any, Final, get_args

import click
from msgspec.structs import asdict, fields

from mqlite.cli.parsing.parameter_types import DURATION, ClampedInteger, DurationText, OneOf
from mqlite.cli.parsing.parameters import CommandFunction, flag, option
from mqlite.durations import parse_duration
from mqlite.types.queues import PYTHON_ONLY_SETTINGS, QueueConfig

_ZERO_MEANS_DEFAULT: Final = ("lock_duration", "max_delivery_count")
"""For these settings, a 0 on the command line means "use the default value"."""
_OPTION_NAMES: Final = {
    "lock_duration": "--lock",
    "max_delivery_count": "--max-delivery",
    "default_ttl": "--ttl",
    "dedup_window": "--dedup",
    "ordering_mode": "--ordering",
}
"""The options that have a shortened name. Every other option is named after its argument, with
hyphens in place of underscores."""


class _DeadLetterAge(DurationText):
    """A duration, or -1 for no limit."""

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        return value if value == "-1" else super().convert(value, param, ctx)


def with_setting_options(function: CommandFunction) -> CommandFunction:
    """A decorator that declares an option for each field of `QueueConfig`."""
    for field in reversed(fields(QueueConfig)):  # Click lists the last declared option first.
        # Each field has the type `Annotated[value_type, help]`.
        value_type, help = get_args(field.type)
        setting = field.name.removesuffix("_ms")
        name = _OPTION_NAMES.get(setting, "--" + setting.replace("_", "-"))
        if value_type is bool:
            flag(name, help=help)(function)
        else:
            option(name, setting, type=_click_type(field.name, value_type), help=help)(function)
    return function


def _click_type(field_name: str, value_type: Any) -> Any:
    """Returns the click type for a field of `QueueConfig`. The dead-letter limits (`dlq_*`) also
    accept -1, which means no limit."""
    is_dlq_limit = field_name.startswith("dlq_")
    if field_name.endswith("_ms"):
        return _DeadLetterAge() if is_dlq_limit else DURATION
    if value_type is int:
        return ClampedInteger(minimum=-1 if is_dlq_limit else 0)
    if value_type is float:
        return float
    return OneOf(*get_args(value_type))  # The field is a `Literal`.


def settings_from_options(option_values: dict[str, Any]) -> dict[str, Any]:
    """Returns the settings that the user has given, as arguments of `mq.create_queue`."""
    settings = {name: value for name, value in option_values.items() if value is not None}
    # A negative limit means no limit, which `mq.create_queue` takes as None.
    for name in ("dlq_max_age", "dlq_max_count", "dlq_max_bytes"):
        if str(settings.get(name)).startswith("-"):
            settings[name] = None
    # Treat a negative duration as 0, for compatibility with the original mqlite, written in Go.
    for name in ("lock_duration", "default_ttl", "dedup_window"):
        if settings.get(name, "").startswith("-"):
            settings[name] = "0s"
    return settings


def names_to_reset(settings: dict[str, Any]) -> list[str]:
    """Returns the names of the settings that the user wants to reset to their defaults. For
    example, `--lock 0s` resets `lock_duration`."""
    return [name for name in _ZERO_MEANS_DEFAULT if _is_zero(settings.get(name))]


def _is_zero(value: str | int | None) -> bool:
    return parse_duration(value) == 0 if isinstance(value, str) else value == 0


def settings_from_config(config: QueueConfig) -> dict[str, Any]:
    """Returns a queue's current settings, as arguments of `mq.create_queue`.

    `mq.create_queue` also updates an existing queue, and then resets most omitted settings to their
    defaults. Passing these arguments preserves the current values.
    """
    settings: dict[str, Any] = {}
    for field_name, value in asdict(config).items():
        if field_name in PYTHON_ONLY_SETTINGS:
            continue  # `mq.create_queue` does not reset these settings when they are omitted.
        name = field_name.removesuffix("_ms")
        if field_name.startswith("dlq_") and value == -1:  # No limit.
            settings[name] = None
        else:
            settings[name] = f"{value}ms" if field_name.endswith("_ms") else value
    return settings
