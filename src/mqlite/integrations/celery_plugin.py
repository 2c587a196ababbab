"""Registers the `mqlite+...` URLs in programs that do not import mqlite.

kombu has no entry point for transports. Before a program's first send it loads only the entry
points of serializers, so this module is registered as a serializer.

Every program that imports Celery therefore loads this module, while Celery is only partly imported.
So it imports almost nothing, and leaves the rest to `mqlite.integrations.celery`, which is loaded
when one of the URLs is used.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib import import_module
from typing import Any, Final

SERIALIZER: Final = (None, None, "application/x-mqlite-unused")
"""The placeholder for the entry point. It has no encoder or decoder, so no message can use it."""

_INTEGRATION: Final = "mqlite.integrations.celery"
"""That package imports this module, so it is loaded lazily by name."""

start_directory = ""
"""The current directory when Celery was imported; empty if it had been deleted."""


def watch_django_connections() -> None:
    """Configures each new Django connection to a SQLite file that Celery uses too. This must start
    with the project's first request, even if that sends no task."""
    if "django" in sys.modules:
        from django.db.backends.signals import connection_created

        connection_created.connect(_on_django_connection)


def _on_django_connection(connection: Any, **_: Any) -> None:
    if connection.vendor == "sqlite" and "celery.app.base" in sys.modules:
        import_module(f"{_INTEGRATION}.django_site").configure_if_shared(connection)


def _register() -> None:
    global start_directory
    from kombu.transport import TRANSPORT_ALIASES

    TRANSPORT_ALIASES["mqlite"] = f"{_INTEGRATION}.transport:KombuTransport"
    with suppress(OSError):
        start_directory = os.getcwd()
    watch_django_connections()


_register()
