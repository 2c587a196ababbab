"""What a program's code declares; `engine/admin/declaring/` has the rule that applies it."""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec

from mqlite.runtime.lazy_imports import hashlib
from mqlite.types.schedules import ScheduleConfig

DeclarationKind = Literal["subscription", "queue", "task", "cron"]
Values = dict[str, Any]
ON_FAILURE: Final = "on_failure"
"""The key of a subscriber's `FailureHandler` in its values, next to its filter and settings."""
PERMISSIONS: Final = frozenset(("send", "listen", "manage"))


class Declared(msgspec.Struct, omit_defaults=True):
    """One declaration. Two releases have the same one if its kind, name and `values` are equal."""

    kind: DeclarationKind
    name: str
    target: str
    """The topic of a subscription. For another kind, the queue with which it is deleted."""
    values: Values = {}
    context: Values = {}
    """What else its kind needs to apply it."""

    @property
    def digest(self) -> str:
        text = msgspec.json.encode((self.kind, self.name, self.values), order="sorted")
        return hashlib.blake2b(text, digest_size=8).hexdigest()


class DeclaredSchedule(msgspec.Struct):
    queue: str
    config: ScheduleConfig


class DeclarationState(msgspec.Struct):
    """Compares a declaration with the database. It is the applied one, unless it names the live
    `workers` that have it instead."""

    kind: DeclarationKind
    name: str
    declared: Values
    stored: Values
    """The stored values that differ."""
    workers: list[str] = []


def to_values(value: object) -> Any:
    """Returns the JSON form, so that a declaration is equal before and after it is stored."""
    return msgspec.json.decode(msgspec.json.encode(value))
