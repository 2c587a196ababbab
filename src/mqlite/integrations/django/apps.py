"""Prepares the databases that hold tasks: their connections, and with `migrate` their queues."""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig
from django.db import connections
from django.db.backends.signals import connection_created
from django.db.models.signals import post_migrate

import mqlite
from mqlite.integrations.django.backend import MqliteBackend
from mqlite.integrations.django.compat import task_backends
from mqlite.integrations.django.database import is_supported
from mqlite.stores.sqlite.caller_connections import remember_engine


class MqliteConfig(AppConfig):  # type: ignore[misc]  # Django has no types
    name = "mqlite.integrations.django"
    label = "mqlite"

    def ready(self) -> None:
        connection_created.connect(_configure)
        remember_engine(self)  # or an idle worker takes the commits of requests for unprepared ones
        post_migrate.connect(_migrate, sender=self)


def _backends_on(connection: Any) -> list[MqliteBackend]:
    """None in memory, so that tests which enqueue nothing need no file."""
    ours = [each for each in task_backends.all() if isinstance(each, MqliteBackend)]
    return [
        each
        for each in ours
        if each.config.database == connection.alias and is_supported(connection)
    ]


def _configure(connection: Any, **_: Any) -> None:
    if _backends_on(connection):
        mqlite.configure(connection)


def _migrate(using: str, **_: Any) -> None:
    for backend in _backends_on(connections[using]):
        backend.open().close()
