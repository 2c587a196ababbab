"""System checks for settings in TASKS that would have no effect.

They are warnings, because one settings file often serves SQLite in development and PostgreSQL in
production.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations
from typing import Any, Final

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from mqlite.integrations.django.backend import MqliteBackend, all_backends
from mqlite.integrations.django.compat import task_backends
from mqlite.integrations.django.config import load_properties_function

_KEYS: Final = ("BACKEND", "QUEUES", "OPTIONS")


def check_settings(**_: Any) -> list[checks.CheckMessage]:
    try:
        backends = all_backends()
        for backend in backends:
            load_properties_function(backend.alias, backend.config)
        problems = [problem for backend in backends for problem in _ineffective_settings(backend)]
    except ImproperlyConfigured as error:
        return [checks.Error(str(error), id="mqlite.E002")]
    for first, second in combinations(backends, 2):
        problems += _conflicts(first, second)
    return [checks.Warning(problem, id="mqlite.W001") for problem in problems]


def _ineffective_settings(backend: MqliteBackend) -> Iterator[str]:
    setting_name = f"TASKS[{backend.alias!r}]"
    alias = backend.config.database  # a key of DATABASES
    for key in task_backends.settings[backend.alias]:
        if key not in _KEYS:
            yield f"{key!r} in {setting_name} has no effect; its keys are {', '.join(_KEYS)}"
    if "retry_delay" in backend.config.worker:
        yield f"retry_delay in WORKER of {setting_name} has no effect; set retry_initial_delay in QUEUE"
    if alias not in connections:
        yield f"DATABASE of {setting_name} is {alias!r}, which is not in DATABASES"
        return
    connection = connections[alias]
    if connection.vendor == "sqlite" and backend.config.schema != "public":
        yield f"SCHEMA of {setting_name} has no effect on SQLite"
    if "SQLITE_LOCK" in backend.options:
        if connection.vendor != "sqlite":
            yield f"SQLITE_LOCK of {setting_name} has no effect on {connection.display_name}"
        elif connection.settings_dict["OPTIONS"].get("transaction_mode"):
            yield f"SQLITE_LOCK of {setting_name} has no effect, since {alias!r} has a transaction_mode"


def _conflicts(first: MqliteBackend, second: MqliteBackend) -> Iterator[str]:
    if first.config.database != second.config.database:
        return
    setting_names = f"TASKS[{first.alias!r}] and TASKS[{second.alias!r}]"
    if first.config.sqlite_lock != second.config.sqlite_lock:
        yield f"{setting_names} share a database but not SQLITE_LOCK; that of the first applies"
    shared_queues = ", ".join(sorted(first.queues & second.queues))
    if (
        shared_queues
        and first.config.schema == second.config.schema
        and first.config != second.config
    ):
        yield (
            f"{setting_names} share the queues {shared_queues} but not their OPTIONS; a worker applies its own to "
            "the tasks of both, so give them different QUEUES"
        )
