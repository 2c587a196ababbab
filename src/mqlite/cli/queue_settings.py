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
from msgspec.structs import fields

from mqlite.cli.parsing.parameter_types import DURATION, ClampedInteger, DurationText, OneOf
from mqlite.cli.parsing.parameters import CommandFunction, flag, option
from mqlite.durations import parse_duration
from mqlite.requests.queues import option_name_of
from mqlite.types.queues import QueueConfig

_DEFAULTS_FOR_ZERO: Final = {
    "lock_duration": f"{QueueConfig().lock_duration_ms}ms",
    "max_delivery_count": QueueConfig().max_delivery_count,
}
"""For these settings, a 0 on the command line means "use the default value"."""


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
        name = option_name_of(field.name)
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
    for name, default in _DEFAULTS_FOR_ZERO.items():
        if _is_zero(settings.get(name)):
            settings[name] = default
    return settings


def _is_zero(value: str | int | None) -> bool:
    return parse_duration(value) == 0 if isinstance(value, str) else value == 0
