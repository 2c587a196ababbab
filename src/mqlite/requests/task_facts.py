"""Shares what only a task's code knows, its aliases and secret parameters, with operators' calls.

A process knows the tasks that it has declared. For other processes, workers store the facts as values.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import msgspec

from mqlite.errors import MqliteError
from mqlite.requests import values
from mqlite.requests.base import RequestGenerator
from mqlite.types.controls import TaskFacts
from mqlite.types.values import MAX_KEYS

DECLARED: Final[dict[str, Callable[[], TaskFacts]]] = {}
"""This process's tasks by name and alias. Annotations may not resolve yet when a task is declared,
so the facts are computed on use."""


def store(names: Iterable[str]) -> RequestGenerator[None]:
    """Brings the stored facts of these declared tasks up to date. Most tasks have none."""
    facts_by_key = {TaskFacts.key_of(name): DECLARED[name]() for name in names}
    all_keys = [*facts_by_key]
    with suppress(MqliteError):  # A worker must start even if the disk is full.
        for start in range(0, len(all_keys), MAX_KEYS):
            keys = all_keys[start : start + MAX_KEYS]
            stored = yield from values.get_values(keys)
            for key in keys:
                data = msgspec.json.encode(facts_by_key[key])
                if data != (stored[key].data if key in stored else b"{}"):
                    yield values.set_value(key, data)


def get_other_names(name: str) -> RequestGenerator[tuple[str, ...]]:
    """Returns the other names under which the task's jobs may be stored."""
    if name in DECLARED and (names := DECLARED[name]().other_names):
        return names
    with suppress(MqliteError):  # The names serve only for hints.
        return TaskFacts.decode((yield values.GetValues(keys=[TaskFacts.key_of(name)]))).other_names
    return ()
