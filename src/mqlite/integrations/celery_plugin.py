"""Makes Celery understand `mqlite+...` broker URLs, even in a program that never imports mqlite.

Celery's messaging library, kombu, has no entry point through which a package could add a transport.
The only entry points that it loads before the first send are those of serializers. So this module
poses as a serializer, and registers the transport when it is imported.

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
"""The fake serializer that the entry point names. It has no encoder or decoder, so no message can
use it."""

_INTEGRATION: Final = "mqlite.integrations.celery"
"""The package with the real integration. It imports this module, so we load it lazily, by name."""

start_directory = ""
"""The current directory when Celery was imported, or "" if that directory had been deleted. It is
the fallback for resolving a relative database path."""


def watch_django_connections() -> None:
    """Arranges that each new Django connection gets mqlite's locking settings, if Celery uses the
    same SQLite file. The first web request already needs them, even if it sends no task, so this
    cannot wait until one of the URLs is used."""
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
