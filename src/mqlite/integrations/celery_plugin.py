"""Registers the `mqlite+...` URLs in programs that do not import mqlite.

kombu has no entry point for transports. The only entry points that it loads before a program's first
send are those of serializers, so this module is listed as one. Every program that imports Celery
loads it, while Celery is only half imported. It therefore imports almost nothing, and leaves the rest
to `mqlite.integrations.celery`, which is loaded when one of the URLs is used.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib import import_module
from typing import Any, Final

SERIALIZER: Final = (None, None, "application/x-mqlite-unused")
"""It has no encoder and no decoder, so no message can use it."""

_INTEGRATION: Final = "mqlite.integrations.celery"
"""It imports this module, so it is only ever loaded by name, after both are complete."""

start_directory = ""
"""The current directory when Celery was imported; empty if it had been deleted."""


def watch_django() -> None:
    """A site's connections need their setup from the first request, which may send no task."""
    if "django" in sys.modules:
        from django.db.backends.signals import connection_created

        connection_created.connect(_connected)


def _connected(connection: Any, **_: Any) -> None:
    if connection.vendor == "sqlite" and "celery.app.base" in sys.modules:
        import_module(f"{_INTEGRATION}.django_site").prepare_if_shared(connection)


def _register() -> None:
    global start_directory
    from kombu.transport import TRANSPORT_ALIASES

    TRANSPORT_ALIASES["mqlite"] = f"{_INTEGRATION}.transport:KombuTransport"
    with suppress(OSError):
        start_directory = os.getcwd()
    watch_django()


_register()
